"""What curves are drawn against."""

import pytest

from experiments.study import catalogue, outcome
from tests.support.reported import STUDY, made_up


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    path = tmp_path_factory.mktemp("study") / "mine.toml"
    path.write_text(STUDY)
    return catalogue.load(str(path))


def test_megabytes_are_those_of_the_mean_agent(study):
    """As in the table, 2.5 MB; the busiest sends twice as much, and time is modelled by it."""
    job = study.jobs()[0]
    record, most = made_up(job), "bytes_sent_per_agent_max"
    record["summary"][most], record["rows"][most] = 5_000_000, [2_000_000, 5_000_000]
    found = outcome.Outcome(study, [(job, record)])
    assert found.along(record, "megabytes") == [1.0, 2.5]
    assert found.along(record, "seconds") == pytest.approx([12 * 0.11 + 0.16, 24 * 0.11 + 0.4])


def test_rounds_are_exchanges(study):
    job = study.jobs()[0]
    record = made_up(job)
    record["settings"] |= {"local_steps": 5}
    record["cost"]["exchanges"] = 2 / 5  # An older record of CCL, without a count.
    found = outcome.Outcome(study, [(job, record)])
    # Of the steps 0, 5, 10, and then 15 and 20.
    assert found.along(record, "rounds") == [6, 10]
    record["rows"]["communication_rounds"] = [7, 11]
    assert found.along(record, "rounds") == [7, 11]
