"""One message names all differences between the settings of the sites."""

from ccl_jax.sites._transport.comparison import describe_sites, fingerprint

USUAL = {"--lr": 0.1, "--epochs": 3, "graph": fingerprint("ring", [0.5])}


def test_rounding_errors_and_omitted_keys_are_no_differences():
    rounded = USUAL | {"graph": fingerprint("ring", [0.50001])}
    assert describe_sites({"a": USUAL, "b": rounded, "c": {"--lr": 0.1}, "d": {}}) is None


def test_all_differences_are_listed_with_the_sites_of_each_value():
    settings = {
        "d": USUAL | {"--lr": 0.3, "graph": fingerprint("star", [0.5])},
        "c": USUAL | {"--epochs": 4},
        "b": USUAL | {"--lr": 0.2, "graph": fingerprint("ring", [0.6])},
        "a": USUAL,
    }
    message = describe_sites(settings)
    assert message.startswith(
        "The sites differ: --lr is 0.1 at a, c and 0.2 at b and 0.3 at d; --epochs is 3 at a, b, d "
        "and 4 at c; the graph is not the same at a, c as at b or at d. Start all sites with"
    )
    assert describe_sites(dict(sorted(settings.items()))) == message


def test_columns_are_reported_together_with_other_settings():
    a, b = ({"columns:inputs": {"checksum": x, "names": ["age", x]}, "seed": x} for x in "xy")
    message = describe_sites({"a": a, "b": b})
    assert "['x'] only at a, and ['y'] only at b" in message and "seed is 'x' at a" in message
    assert "are invalid" in describe_sites({"a": a, "b": a | {"columns:inputs": 1}})


def test_the_message_is_short_and_safe_for_a_terminal():
    many = {name: {f"key {k}": name for k in range(40)} for name in "ab"}
    assert "key 29 is 'a' at a and 'b' at b; and 10 more." in describe_sites(many)
    message = describe_sites({"a": {"\x1b[2J": 1}, "b\n": {"\x1b[2J": "x" * 10_000}})
    assert message.isprintable() and len(message) < 400
