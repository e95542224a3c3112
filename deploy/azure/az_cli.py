"""What Azure's own command knows; it needs none of the packages that talk to Azure."""

import shutil
import subprocess

from deploy import CommandError

AZ_TIMEOUT_SECONDS = 60
"""Longest wait for a program that knows who signed in; `az` has been seen to take 30 s."""


def format_sign_in_hint() -> str:
    """What somebody does who is not signed in."""
    install = "install the Azure CLI, 2.76 or newer, from https://aka.ms/azure-cli, and "
    return f"{'' if shutil.which('az') else install}run `az login`"


def get_default_subscription() -> str:
    """The id of the subscription that `az` uses. Raises `Refusal`."""
    az = shutil.which("az") or "az"  # on Windows with the ending that it has there
    words = [az, "account", "show", "--query", "id", "--output", "tsv"]
    try:
        done = subprocess.run(
            words, capture_output=True, text=True, timeout=AZ_TIMEOUT_SECONDS, check=True
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise CommandError(
            f"nobody said which subscription: {format_sign_in_hint()}, or give --subscription ID, or set"
            " AZURE_SUBSCRIPTION_ID."
        ) from error
    return done.stdout.strip()
