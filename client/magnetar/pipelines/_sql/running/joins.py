"""The operator for a two-sided join, which stores the rows of each side to match them with later rows of the other.

Each side stores its rows under their *join key*, which consists of the expressions that the condition compares with
`=`. DuckDB evaluates the whole condition on the new rows and the stored rows that have their keys.

The id of an output row is the pair of the ids of its two rows. A row of an outer join without a partner has an empty id
in place of the partner's.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, NamedTuple

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import INDEX
from magnetar.pipelines._sql.running.keyed_state import Lists, Member
from magnetar.pipelines._sql.running.operators import KEY, Change, Context, Event, Feed, KeyedOperator, text_rows
from magnetar.pipelines._sql.running.stored_form import decoded, encoded, key_of


class _Delta(NamedTuple):
    """How one side has changed. `keys` are the keys of the new and the removed rows."""

    new: list[Member]
    gone: list[Member]
    keys: dict[str, None]


class _Side:
    """One input of a join.

    Args:
        key: The SQL of the join key, which is NULL if the row can have no partner.
        is_outer: Whether a row without a partner is a result too.
    """

    def __init__(self, context: Context, name: str, feed: Feed, key: str, *, is_outer: bool) -> None:
        self.feed, self.is_outer, self._context, self._name = feed, is_outer, context, name
        self.rows = Lists(context.state, name, removes=feed.is_changing)
        self._read = feed.statement([key], feed.columns)

    def change(self, event: Event, expired: Sequence[str]) -> _Delta:
        """Removes the rows that are gone. The caller stores the new rows.

        A row that is replaced by an equal row counts as no change, so an update of other columns reads no partners.
        """
        gone = [] if self.feed.is_changing else [one for key in expired for one in self.rows.replace(key, [])]
        read, ids, replaced = self.feed.read(self._read, event)
        gone += self.rows.remove_rows(replaced)
        ids = ids or (list(map(str, self._context.state.numbers(len(read)))) if read else [])
        # A row with NULL in its key gets a key of its own, which no other row has.
        new = [
            Member(key or f"{self._name} {id}", id, text)
            for (key, text), id in zip(read, ids, strict=True)
            if key is not None or self.is_outer
        ]
        if gone and (same := {*new} & {*gone}):
            for member in sorted(same):
                self.rows.add(member)
            new, gone = ([one for one in some if one not in same] for some in (new, gone))
        return _Delta(new, gone, dict.fromkeys(one.key for one in chain(gone, new)))

    def stored(self, own: _Delta, other: _Delta, *, other_is_outer: bool, is_exact: bool) -> list[Member]:
        """Returns the stored rows that the changes need.

        A *partner* is a matching row of the other side. To decide whether a row of an outer side has a partner, all
        rows of this side with the same key are needed, or any one of them if the key is the whole condition.
        """
        found = [member for key in other.keys for member in self.rows.members(key)]
        for key in (one for one in own.keys if other_is_outer and one not in other.keys):
            found += self.rows.members(key, 1 if is_exact else None)
        return found


class Join(KeyedOperator):
    """Outputs the columns of both feeds, whose names must differ.

    Args:
        type: INNER, LEFT, RIGHT or FULL.
        condition: The SQL of the join condition.
        pairs: The SQL of the left and the right operand of each equality in the condition. Without any, all
            rows have the same key.
        is_exact: Whether the condition consists only of these equalities.
    """

    def __init__(
        self,
        context: Context,
        name: str,
        feeds: tuple[Feed, Feed],
        type: str,
        condition: str,
        pairs: Sequence[tuple[str, str]],
        *,
        is_exact: bool,
    ) -> None:
        left, right = feeds
        pairs = pairs or [("0", "0")]
        columns = {**left.columns, **right.columns}
        is_changing = type != "INNER" or left.is_changing or right.is_changing
        expires = not (left.is_changing and right.is_changing)
        super().__init__(context, name, columns, is_changing=is_changing, expires=expires)
        types = [_common_type(context, feeds, pair) for pair in pairs]
        left_key, right_key = (_key([pair[at] for pair in pairs], types) for at in (0, 1))
        self._left = _Side(context, f"{name} left", left, left_key, is_outer=type in ("LEFT", "FULL"))
        self._right = _Side(context, f"{name} right", right, right_key, is_outer=type in ("RIGHT", "FULL"))
        self._is_exact = is_exact
        self._join = (
            f"SELECT l.{INDEX}, r.{INDEX}, {encoded(columns)} FROM {decoded(left.columns, '_left')} l {type} JOIN "
            f"{decoded(right.columns, '_right')} r ON l.{KEY} = r.{KEY} AND {condition} "
            f"WHERE coalesce(l.is_new, true) OR coalesce(r.is_new, true) ORDER BY 1, 2"
        )
        context.run(self._join, _left=text_rows([], [], is_new=[]), _right=text_rows([], [], is_new=[]))

    def expiring_keys(self) -> Iterator[str]:
        return chain(*(side.rows.kept_keys() for side in (self._left, self._right) if not side.feed.is_changing))

    def process(self, event: Event) -> Change | None:
        expired = self.expiry.take_due(event.expires_us)
        left, right = self._left.change(event, expired), self._right.change(event, expired)
        if not left.keys and not right.keys:
            return None
        lefts = self._left.stored(left, right, other_is_outer=self._right.is_outer, is_exact=self._is_exact)
        rights = self._right.stored(right, left, other_is_outer=self._left.is_outer, is_exact=self._is_exact)
        replaced = self._replaced(left, right, lefts, rights) if self.is_changing else []
        tables = {}
        for name, side, old, new in (
            ("_left", self._left, lefts, left.new),
            ("_right", self._right, rights, right.new),
        ):
            is_new = [False] * len(old) + [True] * len(new)
            old += new
            tables[name] = text_rows([one.value for one in old], [one.key for one in old], is_new=is_new)
            for member in new:
                side.rows.add(member)
            self.expiry.touch(dict.fromkeys(one.key for one in new), event.time_us)
        left_places, right_places, texts = self._context.run(self._join, **tables)
        if not self.is_changing:
            return Change(text_rows(texts))
        pairs = zip(_ids(lefts, left_places), _ids(rights, right_places), strict=True)
        return Change(text_rows(texts), [_pair(*one) for one in pairs], replaced)

    def _replaced(self, left: _Delta, right: _Delta, lefts: Sequence[Member], rights: Sequence[Member]) -> list[str]:
        """Returns the ids of the pairs with a removed row, and of the rows that may have gained or lost a partner."""
        left_ids, right_ids = _by_key(lefts), _by_key(chain(rights, right.gone))
        found = [_pair(one.id, other) for one in left.gone for other in right_ids[one.key]]
        found += [_pair(other, one.id) for one in right.gone for other in left_ids[one.key]]
        found += [_pair(one.id, "") for one in chain(lefts, left.gone) if self._left.is_outer]
        return found + [_pair("", one.id) for one in chain(rights, right.gone) if self._right.is_outer]


def _common_type(context: Context, feeds: tuple[Feed, Feed], pair: tuple[str, str]) -> Any:
    """Returns the type in which two operands are compared. Raises InvalidArgument if one is text and the other not."""
    source = f"FROM ({feeds[0].query}), ({feeds[1].query})"
    check_comparable(context.connection.sql(f"SELECT {pair[0]}, {pair[1]} {source}").types, pair)
    return context.connection.sql(f"SELECT coalesce({pair[0]}, {pair[1]}) {source}").types[0]


def check_comparable(types: Sequence[Any], pair: tuple[str, str]) -> None:
    """Raises InvalidArgument if one operand of an equality is text and the other is not."""
    if str(types[0]) != str(types[1]) and "varchar" in (ids := {one.id for one in types}) and "null" not in ids:
        raise InvalidArgument(
            f"the join compares {types[0]} with {types[1]}: cast one side to the type of the other "
            f"(condition=`{pair[0]} = {pair[1]}`)".replace('"', "")
        )


def _key(operands: Sequence[str], types: Sequence[Any]) -> str:
    values = [(f"CAST({operand} AS {type})", type) for operand, type in zip(operands, types, strict=True)]
    return f"CASE WHEN {' AND '.join(f'{value} IS NOT NULL' for value, _ in values)} THEN {key_of(values)} END"


def _by_key(members: Iterable[Member]) -> dict[str, list[str]]:
    found = defaultdict[str, list[str]](list)
    for member in members:
        found[member.key].append(member.id)
    return found


def _ids(members: Sequence[Member], places: Iterable[int | None]) -> list[str]:
    return ["" if at is None else members[at].id for at in places]


def _pair(left: str, right: str) -> str:
    return f"({left},{right})"
