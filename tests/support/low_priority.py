"""The time limit of the programs that simulations call, which run at the lowest priority."""

PROGRAM_TIMEOUT_SECONDS = 900  # Beside two labs, a program may wait minutes for a processor.
