"""The rules that decide which node is active. They do no I/O and read no clock."""
