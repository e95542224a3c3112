"""A strict fake of Azure on loopback, which refuses what Azure refuses.

`server` handles HTTPS and signing in. `azure` holds the subscription's state and implements the
resource manager. `rules` validates each type of resource, and `shapes` adds what Azure adds to it.
`operator` runs the project's commands against the fake.
"""
