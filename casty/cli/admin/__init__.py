"""The commands of operators: status, members, transfer, backup, restore and recover."""
