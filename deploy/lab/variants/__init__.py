"""Kinds of nodes for those who change this project. Others may leave this folder out.

Virtual machines, nodes of an earlier commit, and nodes as companies have their servers.
"""
