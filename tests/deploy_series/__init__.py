"""One service goes through a series of rolling deploys, to show that the features for deploys work together.

- `boxoffice` is the service's first release. It extends the example `tickets.py` with a log and a topic.
- `releases` derives each later release from the one before, with the edits that the manual prescribes.
- `traffic` calls the service from every node and from a client, and writes what happens into a journal.
- `rollout` restarts the nodes with another release.
- `checks` compares the journal with the final state.
"""

import pytest

pytest.register_assert_rewrite("tests.deploy_series.checks")
