"""Create and change a cluster on Azure."""
