"""Read the state directory of versions up to 0.6.0, which did not record the cluster's region."""

DEFAULT_REGION_UNTIL_0_6 = "westeurope"
