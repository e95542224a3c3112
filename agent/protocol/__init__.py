"""The data of the election protocol: the markers that nodes exchange, and the state they save."""
