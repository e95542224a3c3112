"""Test the first boot's downloader against a site whose certificate comes from a company's CA."""

import ssl
import subprocess

import pytest

from agent.scripts.download import download_file
from tests.support.http_server import open_web_servers

NEW_CERTIFICATE = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"


@pytest.mark.parametrize(
    ("ca_option", "answer"),
    [("", "keyUsage=keyCertSign"), ("-addext keyUsage=keyCertSign", "404")],
)
def test_ca_without_key_usage_is_refused_with_a_remedy_that_works(
    tmp_path, monkeypatch, ca_option, answer
):
    script = f"""
    {NEW_CERTIFICATE} -subj /CN=Company -keyout ca.key -out ca.crt {ca_option}
    {NEW_CERTIFICATE} -subj /CN=site -keyout site.key -out site.crt -CA ca.crt -CAkey ca.key \
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE
    """
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
    context = ssl.create_default_context(cafile=tmp_path / "ca.crt")
    context.verify_flags |= ssl.VERIFY_X509_STRICT  # This is the default from Python 3.13 on.
    monkeypatch.setattr(ssl, "_create_default_https_context", lambda: context)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with open_web_servers(tmp_path / "site.crt", tmp_path / "site.key") as web:
        web.site("127.0.0.1")
        with pytest.raises(ValueError, match=answer):
            download_file(f"https://127.0.0.1:{web.port}/missing", 1)
