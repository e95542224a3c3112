"""A scripted `az` command, for tests of how the operator signs in."""

OTHER_TENANT = "99999999-7777-8888-9999-000000000000"

AZ_WRAPPER = """#!/bin/sh
echo "$@" >> {folder}/az-calls
{script}
"""
SIGN_IN = """case "$*" in *storage.azure.com*) token=a-token-for-storage ;; *) token={token} ;; esac
echo '{{"accessToken": "'$token'", "expires_on": 4102444800, "tokenType": "Bearer"}}'"""


def install_az(operator, script):
    """Remove the service principal from the environment, and install an `az` that runs `script`."""
    for name in ("AZURE_CLIENT_ID", "AZURE_CLIENT_SECRET", "AZURE_TENANT_ID"):
        operator.environment.pop(name, None)
    az = operator.folder / "bin" / "az"
    az.parent.mkdir()
    az.write_text(AZ_WRAPPER.format(folder=operator.folder, script=script))
    az.chmod(0o755)
    operator.environment["PATH"] = f"{az.parent}:/usr/bin:/bin"
