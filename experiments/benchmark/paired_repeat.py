"""Repeats the runs of CCL and its baseline in paper_reduced whose records lack parts of the test set.

    python -m experiments.benchmark.paired_repeat RECORDS.jsonl WORKDIR

Run it in the folder that holds the datasets. Several processes can share the work. The new records wait
in RECORDS.jsonl until all are there, because they also replace those of other studies.
"""

import argparse
from collections.abc import Iterator
from pathlib import Path

from experiments.paper import verdict
from experiments.study import catalogue, claims, command, records
from experiments.study.plan import Job

_RESULTS = Path(__file__).resolve().parents[1] / "results"


def jobs() -> Iterator[Job]:
    """Yields the runs with their recorded learning rates."""
    for row in catalogue.datasets("paper_reduced"):
        study = catalogue.load("paper_reduced", row)
        for job, _ in command.collect(study, _RESULTS):
            if job.method in (verdict.METHOD, study.reference):
                yield job


def main() -> None:
    """Trains the missing runs, each on one device."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("records", type=Path)
    parser.add_argument("workdir", type=Path)
    arguments = parser.parse_args()
    # Our copy of CIFAR-100 has another order than the download.
    settings = {"devices": 1, "progress": False, "verify_checksums": False}
    for job in sorted(jobs(), key=lambda job: job.config.model == "mobilenetv2"):
        config = job.config.replace(**settings, data_dir=job.config.data_dir or ".")
        done = records.read(arguments.records) if arguments.records.exists() else []
        if any(record["id"] == job.identity for record in done):
            continue
        with claims.take(records.folder(job.identity, arguments.workdir)) as is_free:
            if is_free:
                record = records.run(config, arguments.workdir)
                assert record["id"] == job.identity
                records.append(arguments.records, record)


if __name__ == "__main__":
    main()
