"""Checks of the substance of messages, which leave their wording free to change."""


def assert_mentions(message, *facts):
    """Asserts that a message is one line with all facts, such as numbers, paths and flags."""
    text = str(message)
    assert len(text.splitlines()) == 1, text
    assert [str(fact) for fact in facts if str(fact) not in text] == [], text


def assert_each_mentions(messages, *facts_by_message):
    """Asserts that there is exactly one message for each tuple of facts, in order."""
    assert len(messages) == len(facts_by_message), messages
    for message, facts in zip(messages, facts_by_message, strict=True):
        assert_mentions(message, *facts)
