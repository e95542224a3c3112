"""Read the `endpoints.json` of versions up to 0.4.0, which did not record any SKUs."""

SKUS_UNTIL_0_4 = {"storage_sku": "Standard_LRS", "gateway_sku": "Standard"}
