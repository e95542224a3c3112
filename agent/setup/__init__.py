"""The program that setup.service runs to install a version of the operator's service.

A release bundles these modules into `/etc/bootstrap/setup.py`.
"""
