"""A mapping for files that are too large to read unless they are needed."""

from collections.abc import Callable, Iterable, Iterator, Mapping


class LazyMapping(Mapping[str, bytes]):
    """Has fixed names, and calls `load` whenever the value for one of them is needed."""

    def __init__(self, names: Iterable[str], load: Callable[[str], bytes]) -> None:
        self.names = dict.fromkeys(names)
        self.load = load

    def __getitem__(self, name: str) -> bytes:
        if name not in self.names:
            raise KeyError(name)
        return self.load(name)

    def __contains__(self, name: object) -> bool:
        return name in self.names

    def __iter__(self) -> Iterator[str]:
        return iter(self.names)

    def __len__(self) -> int:
        return len(self.names)
