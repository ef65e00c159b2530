"""The study `published`: presets in plans, what is run first, and published accuracies beside ours."""

import pytest

from ccl_jax.runs.reporting.statistics import Spread
from experiments import cifar10, cifar100, fmnist, presets
from experiments._support import published
from experiments.study import beside_published, catalogue, command
from experiments.study.outcome import Outcome
from experiments.study.run_identity import identity, settings_of

METHODS = {
    "QG-DSGDm": "qg-dsgdm",
    "DPA": "dpa",
    "DPA-1G": "dpa-1g",
    "QG-GUTm": "qg-gutm",
    "MT": "mt",
    "GT": "gt",
    "DSGD": "dsgd",
}


@pytest.mark.parametrize(
    "data, main, cells, methods",
    [
        ("fmnist", fmnist, 2, 7),
        ("cifar10", cifar10, 6, 7),
        ("cifar100", cifar100, 2, 7),
        ("cifar10-four-methods", cifar10, 5, 4),
    ],
)
def test_published_methods_are_the_runs_of_their_presets(data, main, cells, methods):
    plan, dataset = catalogue.load("published", data), main.DEFAULTS.dataset
    jobs = plan.jobs()
    found = {(job.cell, job.method): job for job in jobs if job.config.seed == 0}
    assert len(plan.cells) == cells and len(set(METHODS) & set(plan.methods)) == methods
    for (cell, method), job in found.items():
        if method in METHODS:
            name = f"{plan.axes['setting'][cell[0]]['preset']}/{METHODS[method]}"
            alone = main.DEFAULTS.replace(**presets.load(name, dataset), eval_every=5)
            assert job.identity == identity(alone)
            assert beside_published.accuracies(plan, cell, method) == published.get(name).accuracies
        else:
            assert beside_published.accuracies(plan, cell, method) == {}


def test_methods_with_ccl_and_another_length():
    plan = catalogue.load("published", "fmnist")
    ccl = plan.config("CCL + DPA", ("alpha 0.01",))
    assert (ccl.algorithm, ccl.lambda_m, ccl.alpha, ccl.epochs) == ("dpa", 0.1, 0.01, 100)
    assert ccl.hyperparameters()["warmup_fraction"] == 0.5
    # Another method has none of the preset's own hyper-parameters.
    other = plan.config("QG-DSGDm-N, tuned", ("alpha 0.1",))
    assert other.hyperparameters() == {"momentum": 0.9, "gossip_rate": 1.0, "weight_decay": 0.0}
    short = plan.of_length(2)
    assert short.config("DPA", ("alpha 0.1",)).epochs == 2
    assert beside_published.accuracies(short, ("alpha 0.1",), "DPA") == {}


@pytest.mark.slow
def test_a_cell_at_a_time_and_in_it_what_needs_no_tuning(tmp_path, made):
    argv = ["study", "--study=published", "--data=fmnist", f"--results={tmp_path}"]
    assert command.main(argv) == 0
    alphas = [config.alpha for config in made.configs]
    half = alphas.index(0.01)
    assert set(alphas[:half]) == {0.1} and set(alphas[half:]) == {0.01}
    # Seven methods have their settings; then the others are tuned, which run last.
    seeds = [config.seed for config in made.configs[:half]]
    assert seeds[:22] == [0] * 7 + [1] * 7 + [2] * 7 + [200]
    last = [seed for seed in seeds[21:] if seed < 200]
    assert seeds[-len(last) :] == last and {0, 1, 2} == set(last)
    assert {config.epochs for config in made.configs if config.seed >= 200} == {20}


def accuracy(job, *, last, last5, gossip, megabytes):
    """A record with two evaluations."""
    return {
        "id": job.identity,
        "settings": settings_of(job.config),
        "seed": job.config.seed,
        "status": "done",
        "summary": {
            "local_accuracy_mean": last,
            "local_accuracy_last5": last5,
            "local_accuracy_after_gossip": gossip,
            "bytes_sent_per_agent": megabytes * 1e6,
            "bytes_sent_per_agent_max": megabytes * 1e6,
        },
        "rows": {
            "step": [100, 200],
            "local_accuracy_mean": [0.5, last],
            "bytes_sent_per_agent_max": [megabytes * 5e5, megabytes * 1e6],
        },
    }


@pytest.fixture
def outcome():
    """QG-DSGDm with two seeds and DPA with one, at alpha 0.1."""
    plan = catalogue.load("published", "fmnist")
    jobs = {
        (job.method, job.config.seed): job
        for job in plan.jobs({(m, ("alpha 0.1",)): {} for m in plan.methods})
    }
    same = {"last5": 0.89, "gossip": 0.9, "megabytes": 10}
    found = [
        (jobs["QG-DSGDm", 0], accuracy(jobs["QG-DSGDm", 0], last=0.894, **same)),
        (jobs["QG-DSGDm", 1], accuracy(jobs["QG-DSGDm", 1], last=0.898, **same)),
        (jobs["DPA", 0], accuracy(jobs["DPA", 0], last=0.9, **same | {"megabytes": 20})),
    ]
    return Outcome(plan, found)


def test_published_accuracies_beside_ours(outcome):
    head, rows = beside_published.first(outcome)
    assert head[:4] == ["setting", "method", "published (%)", "ours (%)"]
    # Published are 89.717 ± 0.230 and 90.08 ± 0.28.
    assert rows == [
        ["alpha 0.1", "QG-DSGDm", "89.72 ± 0.23", "89.60 ± 0.28", "−0.12", "cannot tell", "2"],
        ["alpha 0.1", "DPA", "90.08 ± 0.28", "90.00", "−0.08", "cannot tell", "1"],
    ]
    head, rows = beside_published.table(outcome)
    # Five epochs: 89.678 ± 0.273 and 90.13 ± 0.26; after gossip 89.820 ± 0.193, and nothing of DPA.
    assert [row[0] for row in rows] == [
        *["last epoch"] * 2,
        *["mean of the last five epochs"] * 2,
        "after further gossip",
    ]
    assert rows[2][3:7] == ["89.68 ± 0.27", "89.00 ± 0.00", "−0.68", "cannot tell"]
    assert rows[4][2:7] == ["QG-DSGDm", "89.82 ± 0.19", "90.00 ± 0.00", "+0.18", "cannot tell"]
    assert beside_published.others(outcome) == (head, rows[2:])


def test_accuracies_at_equal_megabytes(outcome):
    head, rows = beside_published.at_equal_megabytes(outcome)
    assert head[3:] == ["accuracy at 50% of budget (%)", "accuracy at 100% of budget (%)"]
    # The cheapest sends 10 MB; DPA has sent them at its first evaluation.
    assert rows == [
        ["alpha 0.1", "QG-DSGDm", "10", "50.00 ± 0.00", "89.60 ± 0.28"],
        ["alpha 0.1", "DPA", "10", "not evaluated", "50.00"],
    ]


def test_a_method_that_sends_nothing_is_not_the_cheapest(outcome):
    plan = outcome.study
    job, *_ = plan.part(["GT", "alpha 0.1"]).jobs()
    silent = accuracy(job, last=0.8, last5=0.8, gossip=0.8, megabytes=0)
    sending, *_ = plan.part(["DSGD", "alpha 0.1"]).jobs()
    other = accuracy(sending, last=0.9, last5=0.9, gossip=0.9, megabytes=10)
    _, rows = beside_published.at_equal_megabytes(Outcome(plan, [(job, silent), (sending, other)]))
    assert [row[1:] for row in rows] == [
        ["DSGD", "10", "50.00", "90.00"],
        ["GT", "10", "80.00 (at 0 MB)", "80.00 (at 0 MB)"],
    ]


@pytest.mark.parametrize(
    ("ours", "within"),
    [((89.2, 0.3), "yes"), ((89.2, 0.2), "no"), ((53.2, 38.4), "cannot tell"), ((70, 12), "no")],
)
def test_within_the_spreads_of_both(ours, within):
    """89.7 ± 0.23 was published: 0.5 points less are within 0.23 + 0.3, and not within 0.23 + 0.2."""
    theirs, ours = published.Accuracy(89.7, 0.23), Spread(3, ours[0] / 100, ours[1] / 100)
    assert beside_published.within(theirs, ours) == within
    assert beside_published.within(theirs, ours._replace(n=2)) == "cannot tell"
