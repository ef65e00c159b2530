"""What came out of a study: statistics by hand, and no more said than is seen."""

import re

import pytest

from experiments.study import catalogue, figures, outcome, report
from tests.support.reported import STUDY, made_up
from tests.support.seen import Panel


def overall(found, method):
    averages = {row.method: row.difference for row in found.comparisons(average=True)}
    return averages[method]


@pytest.mark.parametrize(
    ("seeds", "expected"),
    [
        # At alpha 0.1, `plain` reaches 80, 81.01 and 82.02, and `ccl` is 2 points higher on each seed.
        ({"plain": [0, 1, 2], "ccl": [0, 1]}, [82.505, 80.505]),
        ({"plain": [1, 2], "ccl": [0, 1, 2]}, [83.515, 81.515]),
        ({"plain": [0, 1], "ccl": [1, 2]}, [83.01, 81.01]),
    ],
)
def test_means_beside_a_difference_cover_only_the_paired_seeds(study, seeds, expected):
    jobs = [job for job in study.jobs() if job.config.seed in seeds.get(job.method, [])]
    partial = outcome.Outcome(study, [(job, made_up(job)) for job in jobs])
    _, (row, _) = partial.table_of(partial.comparisons())
    assert [float(cell.split()[0]) for cell in row[3:5]] == pytest.approx(expected, abs=0.006)
    assert row[5].startswith("+2.00")


def test_comparisons_of_the_same_runs_count_once(write):
    # Two methods that have an alpha of their own, so that one run stands in both cells.
    own = '"lone" = { alpha = 1.0 }\n"kept" = { alpha = 1.0, lr = 0.2 }\n[against]\nkept = "lone"'
    plan = catalogue.load(write(STUDY.replace("[against]", own)))
    found = outcome.Outcome(plan, [(job, made_up(job)) for job in plan.jobs()])
    # In the second cell `lone` is `plain` itself, and in both `kept` is compared with the same runs.
    number = 2 * (len(plan.methods) - 1) - 2
    assert len(found.comparisons()) == number
    assert f"multiple comparisons (this study has {number})" in report.caution(found)
    assert found.cells_of("kept") == [("alpha 0.1",)]
    assert overall(found, "kept").n == 3


def test_a_run_that_several_cells_share_counts_once_in_a_mean(write):
    """`chain` has one run for both graphs of 32 agents, as RelaySGD has in the paper's table."""
    plan = catalogue.load(
        write("""
        seeds = [0]
        [axes.graph]
        "ring 16" = { topology = "ring", agents = 16 }
        "ring 32" = { topology = "ring", agents = 32 }
        "Dyck 32" = { topology = "dyck", agents = 32 }
        [methods]
        gossip = {}
        chain = { topology = "chain" }
        [data.digits]
        """)
    )
    accuracies = {("ring", 16): 0.5, ("ring", 32): 0.3, ("dyck", 32): 0.4}
    accuracies |= {("chain", 16): 0.9, ("chain", 32): 0.2}
    runs = [(job, made_up(job)) for job in plan.jobs()]
    for job, record in runs:
        record["summary"]["consensus_accuracy"] = accuracies[job.config.topology, job.config.agents]
    expected = ((0.9 - 0.5) + (0.2 - (0.3 + 0.4) / 2)) / 2
    assert overall(outcome.Outcome(plan, runs), "chain").mean == pytest.approx(expected)


def test_curves_against_rounds_and_bytes(found, study):
    record = found.runs(("alpha 1",), "plain")[0]
    assert found.along(record, "rounds") == [12, 24]
    assert found.along(record, "megabytes") == [1.0, 2.5]
    assert found.reached(("alpha 1",), "plain", "megabytes", 0.7) == (3, 3, 2.5)


def test_megabytes_are_those_of_the_mean_agent_and_rounds_are_exchanges(study):
    job = study.jobs()[0]
    record, most = made_up(job), "bytes_sent_per_agent_max"
    record["summary"][most], record["rows"][most] = 5_000_000, [2_000_000, 5_000_000]
    found = outcome.Outcome(study, [(job, record)])
    assert found.along(record, "megabytes") == [1.0, 2.5]
    # An older record of CCL has no count. It exchanges in the steps 0, 5, 10, and then 15 and 20.
    record["settings"]["local_steps"], record["cost"]["exchanges"] = 5, 2 / 5
    assert found.along(record, "rounds") == [6, 10]


def test_a_run_is_not_compared_with_itself(write):
    own = '"same" = { lr = 0.2 }\n"one" = { alpha = 1.0 }\n[against]'
    plan = catalogue.load(write(STUDY.replace("[against]", own)))
    jobs = plan.jobs()
    made = {(job.method, job.cell, job.config.seed): (job, made_up(job)) for job in jobs}
    # A control for which tuning chose what it chose for `plain`; `one` is `plain` in the second cell.
    for (method, *where), (job, _) in made.items():
        if method == "same":
            made[method, *where] = (job, made["plain", *where][1])
    found = outcome.Outcome(plan, list(made.values()))
    named = [(row.cells[0][0], row.method) for row in found.short_comparisons()]
    assert named == [
        *(("alpha 0.1", method) for method in ("ccl", "both", "far", "one")),
        *(("alpha 1", method) for method in ("ccl", "both", "far")),
    ]
    rows = {tuple(row[:2]): row for row in found.rows()}
    assert len(rows) == 2 * 6  # All results are below.
    assert rows["alpha 1", "one"][7:10] == ["identical runs", "", "plain"]
    # It is no comparison of no difference either.
    assert len(found.comparisons()) == 7 and "same" not in found.headline()
    alone = found.difference(("alpha 0.1",), "one", found.metric)
    assert overall(found, "one") == alone
    ((_, draw),) = figures.differences(found).panels
    assert "one, $\\alpha$ = 0.1\nagainst plain" in Panel(draw).words


def test_where_one_method_is_compared_the_clearest_cells_are_shown(write):
    """Of `plain` and `ccl` in ten cells, one of which has no runs yet."""
    cells = "".join(f'"alpha {k}" = {{ alpha = {k}.0 }}\n' for k in range(2, 10))
    text = re.sub('"(both|far)" = .*\n', "", STUDY).replace('"alpha 1" =', cells + '"alpha 1" =')
    plan = catalogue.load(write(text))
    jobs = [job for job in plan.jobs() if job.config.alpha != 9]
    many = outcome.Outcome(plan, [(job, made_up(job)) for job in jobs])
    _, rows = many.table_of(many.short_comparisons())
    assert len(rows) == 8 and rows[0][:2] == ["alpha 0.1", "ccl"]
    _, (row,) = many.table_of(many.comparisons(average=True))
    assert row[0] == "mean of 9" and row[-3:] == ["+2.00 [+2.00, +2.00] bound", "higher", "3"]


def test_of_too_many_methods_those_that_differ_most_clearly(write):
    more = "".join(f'"m{k}" = {{ lr = {0.2 + k / 100} }}\n' for k in range(10))
    plan = catalogue.load(write(STUDY.replace("[against]", more + "[against]")))

    def shifted(job):
        record = made_up(job)
        if job.method.startswith("m"):
            number = int(job.method[1:])
            values = {k: v + 0.001 * number for k, v in record["summary"].items() if "acc" in k}
            record["summary"] |= values
        return record

    many = outcome.Outcome(plan, [(job, shifted(job)) for job in plan.jobs()])
    shown = [row.method for row in many.short_comparisons()]
    # ccl is 2 points ahead, both 2 behind, far level as m0: 13 comparisons, of which eight are shown.
    assert {len(row.cells) for row in many.short_comparisons()} == {2}  # They are means.
    assert len(shown) == 8 and {"ccl", "both", "m9", "m8", "m7"} < set(shown)
