"""Tables of links that name the clients of a task, or the sites of a set of images."""

from pathlib import Path

import numpy as np
import pytest

import ccl_jax
from ccl_jax import tasks
from ccl_jax.runs import api

NAMES = ["Bern", "Oslo", "São Paulo"]
SIZES = [8, 24, 16]
# Bern is agent 0 and the hub of the star, but comes last.
STAR = "São Paulo,Oslo,999\nsao_paulo,bern,100\nOslo,bern,20\n"


@pytest.fixture
def configure(tmp_path):
    """Returns a function from the rows of a table and the clients' names to a run's settings."""
    x, names_of_clients = np.ones((sum(SIZES), 1), np.float32), []

    @tasks.register("named", model=lambda w, x: x @ w, params=x[0], loss_fn=lambda z, y: z * y)
    def read(data_dir):
        return tasks.TaskData((x, x[:, 0]), (-x, x[:, 0]), np.repeat(names_of_clients, SIZES))

    def configure(rows, names=NAMES):
        names_of_clients[:] = names
        (links := tmp_path / "links.csv").write_text(f"a,b,latency_ms\n{rows}", "utf-8")
        config = ccl_jax.Config(task="named", agents=3, topology="star", algorithm="dsgd")
        return config.replace(latency_ms=links, batch_size=8, epochs=1, devices=1, quiet=True)

    yield configure
    del tasks.REGISTRY["named"]


def rates_of(config, dataset=None):
    api.check_settings(config)
    return ccl_jax.prepare(config, dataset).network.rates


def test_each_client_gets_its_own_links(configure):
    config = configure(STAR).replace(seconds_per_step=1, budget_seconds=10)
    result = ccl_jax.train(config, save=False)
    # In every step, Bern and São Paulo wait for each other.
    assert (result["steps"], result["modelled_seconds"]) == (9, 9.9)


def test_a_table_needs_only_the_links_of_the_clients_in_the_graph(configure):
    rates = rates_of(configure("Oslo,Bern,20\nSão Paulo,Bern,100\n"))
    assert rates.links.latency_ms[0, 1:].tolist() == [20, 100]


def test_numbers_name_clients_only_if_they_cannot_be_agents(configure):
    by_name = rates_of(configure("3,1,100\n2,1,20\n", names=[1, 2, 3]))
    assert by_name.links.latency_ms[0, 1:].tolist() == [20, 100]
    by_number = rates_of(configure("0,1,20\n0,2,100\n", names=[1, 2, 3]))
    assert by_number.links.latency_ms[0, 1:].tolist() == [20, 100]
    assert "those of agents, not the names of clients" in by_number.describe()


def test_unrelated_names_are_numbered_by_row_with_a_note(configure):
    rates = rates_of(configure("Ohio,Tokyo,7\nOhio,Seoul,9\n"))
    assert rates.links.latency_ms[0, 1:].tolist() == [7, 9]
    assert "none of these is the name of a client (Bern, Oslo, São Paulo)" in rates.describe()


@pytest.mark.parametrize(
    "rows, agents, message",
    [
        ("Bern,Olso,1\nBern,São Paulo,2\n", 3, "names Olso, but no agent .* the table lacks Oslo"),
        (f"{STAR}Bern,Rome,3\n", 3, "names Rome, but no agent .* Remove those rows"),
        ("Bern,Oslo,1\n", 3, "has no links of São Paulo"),
        (STAR, 2, "names 3 clients, but they are divided among 2 agents"),
    ],
)
def test_names_that_do_not_fit_the_clients_are_explained(configure, rows, agents, message):
    with pytest.raises(ValueError, match=message):
        ccl_jax.prepare(configure(rows).replace(agents=agents))


def test_agents_with_images_get_the_links_of_their_sites(configure):
    sites = np.repeat(NAMES, SIZES)
    images, labels = np.zeros((len(sites), 8, 8, 1), np.uint8), np.arange(len(sites)) % 2
    dataset = ccl_jax.data.datasets.Dataset(
        "sites", images, labels, images, labels, 2, (0.5,), (0.5,), 255.0, ("a", "b"), users=sites
    )
    links = configure(STAR).latency_ms
    config = ccl_jax.Config(agents=3, partition="sites", latency_ms=links, devices=1)
    run = ccl_jax.prepare(config, dataset)
    bern, oslo, sao_paulo = np.argsort(run.partition.sizes)[[0, 2, 1]]
    latency_ms = run.network.rates.links.latency_ms
    assert latency_ms[[bern, bern, oslo], [oslo, sao_paulo, sao_paulo]].tolist() == [20, 100, 999]
    with pytest.raises(ValueError, match="several agents hold the data of each"):
        ccl_jax.prepare(config.replace(agents=6), dataset)


@pytest.mark.parametrize(
    ("encoding", "names"),
    [
        ("cp1251", ["Киев", "Львов", "Одесса"]),
        ("gbk", ["上海", "北京", "广州"]),
        ("cp1252", ["Bern", "Genève", "Zürich"]),
    ],
)
def test_names_in_a_code_page_are_read_or_refused(configure, encoding, names):
    hub, near, far = names
    config = configure(f"{far},{hub},100\n{near},{hub},20\n", names)
    table = Path(config.latency_ms)
    table.write_bytes(table.read_text("utf-8").encode(encoding))
    assert rates_of(config).links.latency_ms[0, 1:].tolist() == [20, 100]
    table.write_bytes("a,b,latency_ms\nGenève,Zürich,1\nZürich,Köln,2\n".encode("mac_roman"))
    with pytest.raises(
        ValueError, match=r"is not UTF-8 text\. Decoded as .* Save the file as UTF-8"
    ):
        rates_of(config)
