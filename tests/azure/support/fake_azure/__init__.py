"""A strict Azure on loopback: it answers as Azure does, and refuses what Azure refuses.

`server` reads requests, and `azure` answers them: it has the state. `rules` says what is refused
of each kind of resource, `shapes` what Azure adds to it. `operator` runs our commands.
"""
