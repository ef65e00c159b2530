"""The board: every site learns every change, before any message that its sender wrote later."""

import pytest

from ccl_jax.sites._transport import failures, frames
from ccl_jax.sites._transport.board import Row, read_failure
from ccl_jax.sites._transport.formats import Json
from ccl_jax.sites._transport.frames import Kind, Refused
from tests.support.site_cables import Cable, Process, chain, send, settle, starve

ANY = Json(lambda value: True)


def rows_in(carried):
    """Returns the process and the fields of each ROW frame."""
    rows = (frame for frame in carried if frame.kind == Kind.ROW)
    return [(frame.fields[0], frames.decode_json(bytes(frame.body))) for frame in rows]


def test_a_change_reaches_all_sites_once_and_without_the_unchanged_fields():
    (a, *others), cables = chain(4)
    a.board.publish(name="a", saved=[2])
    settle(*cables)
    for cable in cables:
        for carried in cable.carried:
            carried.clear()
    a.board.publish(name="a", saved=[2, 4])
    a.board.publish(saved=[2, 4])
    settle(*cables)
    assert all(other.row_of(a) == a.board.own for other in others)
    for cable in cables:
        assert rows_in(cable.carried[0]) == [(a.board.instance, {"saved": [2, 4]})]
        assert not rows_in(cable.carried[1])


@pytest.mark.parametrize("reconnects", [False, True])
def test_a_message_never_overtakes_a_change_that_its_sender_has_seen(reconnects):
    (a, b, c), (left, right) = chain(3)
    if reconnects:
        right.cut()
    a.board.publish(stop_at=5)
    settle(left)
    send(b.links[2], "x", ANY, 1)
    right = Cable(b, c) if reconnects else right
    while not c.links[1].has_unread:
        assert right.carry(0) | right.carry(1)
    assert c.row_of(a).stop_at == 5
    assert c.links[1].receive("x", ANY, starve) == 1


def test_an_older_version_and_a_foreign_copy_of_the_own_row_are_ignored():
    board = Process(0, []).board
    board.merge(9, 3, {"site": 1, "view": 30})
    board.merge(9, 2, {"view": 20})
    board.merge(9, 3, {"view": 31})
    board.merge(board.instance, 99, {"view": 1})
    assert board.rows == {board.instance: Row(), 9: Row(site=1, view=30)}


@pytest.mark.parametrize(
    "fields",
    [
        [],
        {"unknown": 1},
        {"view": "1"},
        {"view": True},
        {"links": ["x"]},
        {"saved": [-1]},
        {"wants": 2**64},
        {"failure": ["a", "text"]},
        {"failure": ["a", "text", "unknown kind"]},
        {"ended": {"mark": 1}},
        {"expelled": {"1": [1, 2, 3]}},
        {"name": "refused by the caller"},
    ],
    ids=str,
)
def test_an_invalid_row_is_refused_and_changes_nothing(fields):
    board = Process(0, [], lambda row: not row.name).board
    board.merge(9, 1, {"site": 1})
    with pytest.raises(Refused, match="invalid description"):
        board.merge(9, 2, fields)
    assert board.rows[9] == Row(site=1) and board.version_of(9) == 1


def test_a_process_is_reachable_only_while_both_ends_of_each_link_confirm_it():
    (a, b, c), (left, right) = chain(3)
    assert [row.site for row in a.board.reachable().values()] == [0, 1, 2]
    assert list(a.board.reachable(lambda _, other: other.site != 1)) == [a.board.instance]
    right.cut()
    settle(left)
    assert a.row_of(c).links == [b.board.instance]  # It could not withdraw this.
    assert [row.site for row in a.board.reachable().values()] == [0, 1]


@pytest.mark.parametrize("is_member", [False, True])
def test_the_row_of_a_departed_process_is_kept_but_forwarded_only_within_its_group(is_member):
    b, c = Process(1, [0, 2]), Process(2, [1])
    cable = Cable(b, c)
    c.board.publish(view=3)
    settle(cable)
    cable.cut()
    b.board.members = [c.board.instance] * is_member
    a = Process(0, [1])
    settle(Cable(a, b))
    assert b.board.of_neighbor(b.links[2]).view == 3
    assert (a.row_of(c) is not None) == is_member


def test_a_restarted_site_has_a_new_row():
    (a, b), (cable,) = chain(2)
    b.board.publish(token=5)
    settle(cable)
    cable.cut()
    restarted = Process(1, [0])
    settle(Cable(a, restarted))
    assert a.board.of_neighbor(a.links[1]) == restarted.board.own
    assert a.row_of(b).token == 5 and restarted.row_of(b) is None


def test_times_are_not_forwarded_to_a_neighbour_of_their_author():
    a, b, c, d = Process(0, [1, 2]), Process(1, [0, 2, 3]), Process(2, [0, 1]), Process(3, [1])
    direct, *others = Cable(a, c), Cable(a, b), Cable(b, c), Cable(b, d)
    settle(direct, *others)
    a.board.publish(times={"computing": 1.0})
    settle(*others)
    assert d.row_of(a).times and not c.row_of(a).times
    settle(direct)
    assert c.row_of(a).times


def test_a_site_learns_that_its_neighbour_has_read_its_failure():
    (a, b), (cable,) = chain(2)
    failure = failures.of_refusal("a", "no\x1b[2J")
    a.board.publish(failure=list(failure))
    assert not a.board.has_told(a.links[1], "failure")
    settle(cable)
    assert a.board.has_told(a.links[1], "failure")
    assert read_failure(b.row_of(a).failure) == failure._replace(
        message="a has refused to continue: no [2J"
    )
