"""Creates the private key of a site, and its entry for the shared site file.

Run this command once at each site:

    python -m experiments.site_key --name=berlin --address=berlin.example.org:9911

It writes berlin.key, which must stay at this site, and berlin.toml, which contains no secret. The
.toml files of all sites, concatenated, are the site file for experiments.site; see docs/sites.md.
"""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from absl import flags

from ccl_jax.sites import identity, site_file
from experiments._support import commands


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the command, and returns its exit code."""
    values = commands.FlagValues().define_texts(
        name="name of this site",
        address="HOST:PORT at which neighbours reach this site; omit it if the site can only dial out",
        output="folder for the two files; default: the current folder",
    )
    text = "number of days until the certificate expires"
    flags.DEFINE_integer("days", 730, text, lower_bound=1, upper_bound=36500, flag_values=values)

    def body() -> None:
        if values["name"].value is None:
            raise ValueError(
                "--name is required. Pass the name of this site, such as --name=berlin."
            )
        folder = Path(values.output or ".")
        create(values["name"].value, values.address, values.days, folder)

    return commands.run(body, values, argv, __doc__)


def create(name: str, address: str | None, days: int, folder: Path) -> None:
    """Writes NAME.key and NAME.toml to a folder, and never overwrites either."""
    site_file.check_name(name)
    if address is not None:
        site_file.split_address(address)
    key_path, entry_path = folder / f"{name}.key", folder / f"{name}.toml"
    for path in filter(Path.exists, (key_path, entry_path)):
        raise ValueError(
            f"{path} already exists. To replace the key, move {key_path.name} and {entry_path.name} "
            "away first. To change only the address, edit the site file."
        )
    key, certificate = identity.create(name, days)
    folder.mkdir(parents=True, exist_ok=True)
    with open(os.open(key_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(key)
    entry = site_file.Entry(name, address, certificate)
    entry_path.write_text(site_file.format_entry(entry), encoding="utf-8")
    print(f"{key_path} is the private key. Keep it at this site.")
    print(f"{entry_path} is this site's entry for the site file. Send it to the other sites.")
    print(f"certificate fingerprint: {identity.fingerprint(certificate)}")
    print(f"valid until: {certificate.not_valid_after_utc:%Y-%m-%d}")


if __name__ == "__main__":
    sys.exit(main())
