"""Reads the speeds of agents and the tables of links."""

import pytest

from ccl_jax import Speeds, graphs
from ccl_jax.network import Network


def rates_of(tmp_path, text, agents=3):
    file = tmp_path / "links.csv"
    file.write_text(text, "utf-8")
    return Speeds(latency_ms=file).for_agents(agents)


def test_a_row_applies_to_both_directions_unless_each_has_its_own(tmp_path):
    rates = rates_of(tmp_path, "a,b,latency_ms\n0,1,10\n1,2,20\n2,1,30\n")
    links = [(0, 1), (1, 0), (1, 2), (2, 1)]
    assert [rates.latency_seconds(*link) for link in links] == [0.01, 0.01, 0.02, 0.03]


def test_a_spreadsheet_with_names_round_trips_and_bandwidths_is_read(tmp_path):
    text = "\ufeffFrom;To;Gbit_per_s;Round_trip_ms\r\nOslo; Rome ;0.008;50\r\n\r\nRome;Bern;1;8\r\n"
    rates = rates_of(tmp_path, text)
    assert rates.latency_seconds(1, 0) == 0.025 and rates.transfer_seconds(0, 1, 10**6) == 1
    assert "agents 0 to 2 are Oslo, Rome, Bern" in rates.describe()
    with pytest.raises(ValueError, match="has no link from Oslo to Bern"):
        rates.latency_seconds(0, 2)


def test_floats_are_agent_numbers_and_comments_and_blank_bandwidths_are_allowed(tmp_path):
    text = "# measured; by ping\na,b,delay_ms,bandwidth_mbps\n2.0,0.0,30,8\n0.0,1.000e+00,10,\n"
    rates = rates_of(tmp_path, text)
    assert rates.latency_seconds(0, 1) == 0.01 and rates.transfer_seconds(0, 1, 10**6) == 0
    assert "rename it to round_trip_ms" in rates.describe()


def test_a_link_of_the_graph_must_be_listed_before_training(tmp_path):
    (file := tmp_path / "links.csv").write_text("a,b,latency_ms\n0,1,10\n1,2,20\n")
    Network(graphs.make("chain", 3), speeds=Speeds(latency_ms=file))
    with pytest.raises(ValueError, match="has no link from agent 0 to agent 2"):
        Network(graphs.make("ring", 3), speeds=Speeds(latency_ms=file))


@pytest.mark.parametrize(
    "text, message",
    [
        ("", "lists no links"),
        ("0,1,10\n1,2,20\n", "has the columns 0, 1, 10"),
        ("a,b,latency_ms,jitter\n0,1,10,2\n", "has the columns a, b, latency_ms, jitter"),
        ("a,b,latency_ms\n0,1\n", "line 2 has 2 values"),
        ("a,b,latency_ms\n0,1,\n", "line 2: latency_ms is ''"),
        ("a,b,latency_ms\n0,1,-3\n", "it must be a number >= 0"),
        ("a,b,latency_ms\n1,2,5\n2,3,5\n", "lists agent 3, but there are 3 agents"),
        ("a,b,latency_ms\nOslo,Rome,5\n", r"names 2 agents \(Oslo, Rome\), but the run has 3"),
        ("a,b,latency_ms\n0,1,5\n0,1,6\n", "line 3: The link from 0 to 1 is already listed"),
    ],
)
def test_a_malformed_table_is_explained(tmp_path, text, message):
    with pytest.raises(ValueError, match=message):
        rates_of(tmp_path, text)


@pytest.mark.parametrize(
    "speeds, message",
    [
        (Speeds("1,2"), "seconds_per_step has 2 values, but there are 3 agents"),
        (Speeds("1,fast,2"), "Pass one number, or one number per agent"),
        (Speeds(float("nan")), "it must be a number >= 0"),
        (Speeds(bandwidth_mbps=[1, 0, 1]), "bandwidth_mbps is 0.0; it must be a number > 0"),
        (Speeds(latency_ms=-1), "it must be a number >= 0"),
        (Speeds(latency_ms=[1, 2, 3]), r"has the shape \(3,\)"),
        (Speeds(latency_ms="1,2,3"), "neither a number nor a readable file"),
    ],
)
def test_invalid_speeds_are_explained(speeds, message):
    with pytest.raises(ValueError, match=message):
        speeds.for_agents(3)
