"""Lets a searched function, and whoever reads its results, write a name with dashes as the space spells it.

Points have `learning_rate` for the name `learning-rate`. That stays the key, since programs pass such dicts on as
keywords, or copy their items to attributes.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from copy import deepcopy
from typing import Any, Self, SupportsIndex

from yaml.representer import Representer, SafeRepresenter

from nnlo.optimize.space import Space

#: The protocol of pickle with which `torch.save` writes.
_TORCH_PROTOCOL = 2


class SpelledDict(dict[str, Any]):
    """A dict whose items are also found under second spellings; `keys_by_spelling` has the key of each."""

    def __init__(self, items: Any = (), keys_by_spelling: Mapping[str, str] | None = None) -> None:
        super().__init__(items)
        self._keys = dict(keys_by_spelling or {})

    def _key(self, name: Any) -> Any:
        return self._keys.get(name, name)

    def __getitem__(self, name: str) -> Any:
        return super().__getitem__(self._key(name))

    def __setitem__(self, name: str, value: Any) -> None:
        super().__setitem__(self._key(name), value)

    def __delitem__(self, name: str) -> None:
        super().__delitem__(self._key(name))

    def __contains__(self, name: object) -> bool:
        return super().__contains__(self._key(name))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Mapping) or len(other) != len(self):
            return False
        return super().__eq__({self._key(name): value for name, value in other.items()})

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        # A pickled copy has only the keys. With `weights_only`, `torch.load` refuses a call of `dict`.
        kind = OrderedDict if protocol == _TORCH_PROTOCOL else dict
        return kind, (), None, None, iter(self.items())

    def __copy__(self) -> Self:
        return self.copy()

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return type(self)(deepcopy(dict(self), memo), self._keys)

    def get(self, name: str, default: Any = None) -> Any:
        return super().get(self._key(name), default)

    def pop(self, name: str, *default: Any) -> Any:
        return super().pop(self._key(name), *default)

    def setdefault(self, name: str, default: Any = None) -> Any:
        return super().setdefault(self._key(name), default)

    def update(self, *others: Any, **items: Any) -> None:
        for name, value in dict(*others, **items).items():
            self[name] = value

    def copy(self) -> Self:
        return type(self)(self.items(), self._keys)


# Programs write such dicts to YAML files, as they do plain ones.
SafeRepresenter.add_representer(SpelledDict, SafeRepresenter.represent_dict)
Representer.add_representer(SpelledDict, Representer.represent_dict)


def add_spellings(values: dict[str, Any], space: Space) -> dict[str, Any]:
    """The values as a `SpelledDict`; they stay a plain dict if the space spells every name as points do."""
    keys = {one.given_name: one.name for one in space.dimensions if one.given_name != one.name}
    return SpelledDict(values, keys) if keys else values
