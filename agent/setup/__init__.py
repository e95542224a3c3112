"""The program that setup.service runs to install a version of the operator's service.

The agent packs these modules into `/etc/bootstrap/setup.py`.
"""
