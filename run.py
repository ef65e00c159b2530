#!/usr/bin/env python3
"""Sets up this checkout and runs it: needs Python, and nothing that is installed.

    python3 run.py                       compares five methods on handwritten digits
    python3 run.py digits --agents=4     compares three methods; with flags, "digits" is optional
    python3 run.py test                  runs the quick tests, or pytest with any further arguments
    python3 run.py test --all            runs all tests, in environments of their own under .ci
    python3 run.py solar                 trains a detector at eleven sites with photographs of their own
    python3 run.py cifar10 --epochs=5    runs experiments/cifar10.py; so do the names of the others

Packages go to the virtual environment that is active, or else to .venv, which is made the first time.
In .venv they have the tested versions of constraints.txt.
CCL_INSTALLER="uv pip" installs them with uv in place of pip.
"""

import hashlib
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NoReturn

HERE = Path(__file__).resolve().parent
PACKAGES_PER_MESSAGE = 20


def find_python() -> str:
    """An interpreter of a version that setup.cfg allows: this one, or another on the path."""
    (requires,) = re.findall("(?m)^python_requires.*", (HERE / "setup.cfg").read_text())
    lowest, highest = re.findall(r"3\.(\d+)", requires)
    check = f"import sys; sys.exit(not (3, {lowest}) <= sys.version_info[:2] < (3, {highest}))"
    others = (f"python3.{minor}" for minor in reversed(range(int(lowest), int(highest))))
    for name in (sys.executable, *others):
        found = shutil.which(name)
        if found and subprocess.run([found, "-c", check], check=False).returncode == 0:
            return found
    fail(f"Python 3.{lowest} or later is needed, below 3.{highest}; install one of these")


def environment() -> Path:
    """The Python of the virtual environment that is active, or of .venv, which is made if need be."""
    if sys.prefix != sys.base_prefix:
        return Path(sys.executable)
    folder = HERE / ".venv"
    python = folder / "bin/python"
    if not python.exists():
        chosen, new = find_python(), not folder.exists()
        tell(f"making a virtual environment; to use it: source {folder}/bin/activate")
        # After an upgrade of the system its Python may be gone: venv does not replace a link to nowhere,
        # and the packages were another Python's.
        broken = [link for link in folder.glob("bin/python*") if not link.exists()]
        for file in (*broken, *folder.glob("ccl_jax*")):
            file.unlink()
        if subprocess.run([chosen, "-m", "venv", str(folder)], check=False).returncode:
            if not new:
                fail(f"{folder} cannot be repaired; remove it, and start again")
            shutil.rmtree(folder, ignore_errors=True)
            fail("Python's venv does not work; on Debian and Ubuntu, apt install python3-venv")
    return python


def install(python: Path, extra: str) -> None:
    """Installs this checkout and its requirements, if they have changed since the last time."""
    # Constraints would replace the packages that the user has chosen for another environment.
    constraints = ["constraints.txt"] if python.parent.parent == HERE / ".venv" else []
    wanted = [
        (HERE / name).read_bytes() for name in ("setup.cfg", "requirements.txt", *constraints)
    ]
    done = python.parent.parent / f"ccl_jax{extra}"
    stamp = hashlib.sha256(b"".join(wanted) + bytes(HERE)).hexdigest()
    if done.exists() and done.read_text() == stamp:
        return
    tell("installing packages, which takes some minutes the first time")
    # Python compiles a module when it is first imported, and most of what is installed never is. Where
    # Python keeps no bytecode, as in many containers, each start would compile JAX anew.
    when = "--compile" if sys.dont_write_bytecode else "--no-compile"
    options = ("--disable-pip-version-check", when)
    pip = [str(python), "-m", "pip", "install", *options]
    if chosen := os.environ.get("CCL_INSTALLER"):
        pip = [*shlex.split(chosen), "install", "--python", str(python)]
    pip += [
        f"--constraint={(HERE / name).as_uri()}" for name in constraints
    ]  # uv splits at spaces.
    if not run_installer([*pip, "-e", f"{HERE}{extra}"]):
        fail(
            "packages could not be installed, for the reason above; where there is no pip, as in "
            'environments of uv, set CCL_INSTALLER="uv pip"'
        )
    done.write_text(stamp)


def run_installer(command: list[str]) -> bool:
    """Runs pip or uv, and returns whether it succeeded. Its output is shown only if it fails."""
    log: list[str] = []
    try:
        process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
        )
    except OSError as error:
        tell(f"{command[0]}: {error.strerror}")
        return False
    with process:
        packages = 0
        for line in process.stdout or ():
            log.append(line)
            if line.startswith("Collecting "):
                packages += 1
                if packages % PACKAGES_PER_MESSAGE == 0:
                    tell(f"  {packages} packages found")
            elif line.startswith("Installing collected packages: "):
                tell(f"  unpacking {line.count(',') + 1} packages")
    if process.returncode:
        tell("".join(log).rstrip())
    return process.returncode == 0


def tell(text: str) -> None:
    """Says on stderr what takes a while."""
    print(text, file=sys.stderr, flush=True)


def fail(text: str) -> NoReturn:
    """Ends with one line and exit code 2."""
    tell(f"error: {text}")
    sys.exit(2)


def main() -> None:
    """Runs what the command line asks for in place of this process."""
    name, *flags = sys.argv[1:] or ["first_look"]
    if name in ("-h", "--help"):
        print((__doc__ or "").strip())
        return
    if name.startswith("-"):
        name, flags = "digits", [name, *flags]
    testing = name == "test"
    if testing and "--all" in flags:
        if flags != ["--all"]:
            fail('--all takes no other arguments. To select among all tests, replace it with -m ""')
        os.execvp("bash", ["bash", str(HERE / ".ci/all")])
    there = [HERE / "experiments" / path for path in (f"{name}.py", f"{name}/__main__.py")]
    if not testing and not any(path.exists() for path in there):
        fail(f"there is no experiments/{name}.py; `python3 run.py --help` has examples")
    python = environment()
    install(python, {"test": "[test]", "solar": "[elpv]"}.get(name, ""))
    if testing:
        os.chdir(HERE)
        flags = flags or ["@tests/quick.txt"]
    what = "pytest" if testing else f"experiments.{name}"
    os.execv(str(python), [str(python), "-m", what, *flags])


if __name__ == "__main__":
    main()
