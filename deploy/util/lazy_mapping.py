"""A mapping for values that are too costly to load unless they are needed, such as large files."""

from collections.abc import Callable, Iterable, Iterator, Mapping


class LazyMapping[ValueT](Mapping[str, ValueT]):
    """Has fixed names, and calls `load` whenever the value for one of them is needed."""

    def __init__(self, names: Iterable[str], load: Callable[[str], ValueT]) -> None:
        self.names = dict.fromkeys(names)
        self.load = load

    def __getitem__(self, name: str) -> ValueT:
        if name not in self.names:
            raise KeyError(name)
        return self.load(name)

    def __contains__(self, name: object) -> bool:
        return name in self.names

    def __iter__(self) -> Iterator[str]:
        return iter(self.names)

    def __len__(self) -> int:
        return len(self.names)
