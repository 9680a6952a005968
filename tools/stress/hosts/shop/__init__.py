"""A small application. Importing this package imports Casty, so measuring `accounts` imports Casty twice."""

from stress.hosts.shop.accounts import Account, CountUpdated, Deposit

__all__ = ["Account", "CountUpdated", "Deposit"]
