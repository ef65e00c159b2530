"""The benchmark of compressed sums."""

from experiments.benchmark import compression


def test_the_table_of_accuracies_pairs_runs_by_seed():
    runs = [("none", 0, 2.0, 80), ("none", 1, 3.0, 80), ("int2", 1, 3.25, 8)]
    keys = ("compression", "seed", "loss", "bytes_sent_per_agent")
    records = [dict(zip(keys, run, strict=True), task="GPT, SOAP") for run in runs]
    assert compression.table(records)[1] == [["GPT, SOAP", "loss 3.000", "int2", "10.0×", "+0.250"]]
