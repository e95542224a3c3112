"""Inspect a release site in a directory."""


def read_site_files(site):
    files = (path for path in site.path.rglob("[!.]*") if path.is_file())
    return {path.relative_to(site.path).as_posix(): path.read_bytes() for path in files}
