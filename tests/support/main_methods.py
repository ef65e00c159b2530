"""The methods that most users run. CI tests each guarantee in CONTRIBUTING.md with all of them."""

MAIN_METHODS = {
    "default": ("--algorithm=qg-dsgdm-n",),
    "ccl": ("--algorithm=qg-dsgdm-n", "--lambda_m=0.1", "--lambda_d=0.1"),
    "recommended": ("--preset=recommended",),
}
