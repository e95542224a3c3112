"""Replace globals of the agent in a way that fails when such a global does not exist."""


class ExistingGlobals:
    """Forward assignments to a module, and raise `AttributeError` for a name that it lacks.

    A plain assignment would create the name, and the test would go on with the real thing.
    With `monkeypatch`, the assignment is undone at the end of the test.
    """

    def __init__(self, module, monkeypatch=None):
        vars(self).update(_module=module, _monkeypatch=monkeypatch)

    def __setattr__(self, name, value):
        if not hasattr(self._module, name):
            raise AttributeError(f"{self._module.__name__} has no global {name!r} to replace")
        if self._monkeypatch:
            self._monkeypatch.setattr(self._module, name, value)
        else:
            setattr(self._module, name, value)
