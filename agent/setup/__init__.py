"""The program that setup.service runs to install the operator's application.

A release bundles these modules into `/etc/bootstrap/setup.py`.
"""
