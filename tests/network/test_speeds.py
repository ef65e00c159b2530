"""Reads the speeds of agents and the tables of links."""

import openpyxl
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


@pytest.mark.parametrize(
    "text, encoding",
    [
        ("note,latency_ms,b,id,a\nnew,12.5,Köln,7,Oslo\n,1.125,Bern,8,Köln\n", "utf-8"),
        ("site 1,site 2,Latency (ms),note\nOslo,Köln,12.5,x\nKöln,Bern,1.125\n", "cp1252"),
        ("sep=;\r\na;b;latency_ms;\r\nOslo;Köln;12,5;\r\nKöln;Bern;1,125;\r\n", "utf-8-sig"),
        ('Ping, May\n\n,a,b,latency_ms\n0,Oslo,Köln,"12,5"\n1,Köln,Bern,"1,125",\n', "utf-8"),
        ("to\tfrom\tlatency_ms\rKöln\tOslo\t12.5\rBern\tKöln\t1.125\r", "utf-16"),
    ],
)
def test_a_table_is_read_as_spreadsheets_save_it(tmp_path, text, encoding):
    (file := tmp_path / "links.csv").write_bytes(text.encode(encoding))
    links = Speeds(latency_ms=file).for_agents(3).links
    assert links.names == ("Oslo", "Köln", "Bern")
    assert (links.latency_ms[1, 0], links.latency_ms[1, 2]) == (12.5, 1.125)


def test_a_workbook_is_read(tmp_path):
    book = openpyxl.Workbook()
    for row in [["Measured in May"], [], ["a", "b", "round_trip_ms", "note"], [0, 1, 25.5, "new"]]:
        book.active.append(row)
    book.save(file := tmp_path / "links.xlsx")
    rates = Speeds(latency_ms=file).for_agents(2)
    assert rates.links.latency_ms[1, 0] == 12.75 and "are ignored: note" in rates.describe()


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
        ("a,b,latency_ms,Mbit/s\n0,1,10,2\n", "has the columns a, b, latency_ms, mbit_s"),
        ("x,y,z,latency_ms\n0,1,2,10\n", "Use the columns a and b for the ends"),
        ("a,b,latency_ms,\n0,1,10,5,\n", "line 2 has 5 values"),
        ('a,b,latency_ms\n0,1,"1,250"\n', "could separate thousands or decimals"),
        ("a;b;latency_ms\n0;1;1.250\n1;2;7,5\n", "line 2: latency_ms is '1.250', in which"),
        ("a,b,latency_ms\n0,1,5\n,2,5\n", "line 3: An end of the link is empty"),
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
