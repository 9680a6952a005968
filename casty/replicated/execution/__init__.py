"""Runs one transaction: loads actors from stored bytes, calls `receive`, and collects the resulting writes.

This package never commits anything. The leader decides what happens to the writes.
"""
