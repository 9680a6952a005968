# shellcheck shell=sh
# Starts a member. Its node id is the pod's name, which ends in the pod's ordinal.
set -eu
ordinal=${CASTY_NODE_ID##*-}
joining=$CASTY_PERSISTENCE_DIR.joining

# Only the first pods may form the cluster. Once they have, a ConfigMap sets this variable for them too.
if [ "$ordinal" -ge "$CASTY_EXPECTED_CLUSTER_SIZE" ]; then
  export CASTY_JOIN_ONLY=1
fi

if [ "$ordinal" = 0 ] && [ "$CASTY_EXPECTED_CLUSTER_SIZE" = 1 ]; then
  # A release that has never formed a cluster has lost nothing. Data in its archive may belong to a running one.
  if [ -n "${CASTY_ARCHIVE:-}" ] && [ -n "${CASTY_JOIN_ONLY:-}" ]; then
    # --if-missing refuses the archive of a larger cluster, whose other members may have newer data.
    casty restore "$CASTY_ARCHIVE" "$CASTY_PERSISTENCE_DIR" --node-id "$CASTY_NODE_ID" \
      --if-missing --take-over --resume
  fi
elif [ -z "$(ls -A "$CASTY_PERSISTENCE_DIR" 2>/dev/null)" ]; then
  touch "$joining"
fi

# A pod that started without data asks to become a voter. The marker file makes it retry after a restart,
# while a member that an operator has removed stays out.
while [ -e "$joining" ]; do
  sleep 5
  # Above status 1, the cluster cannot accept the request, whose retries would flood the members' logs.
  status=0
  casty status >/dev/null 2>&1 || status=$?
  if [ "$status" -le 1 ] && casty members add "$CASTY_NODE_ID" >/dev/null; then
    rm "$joining"
  fi
done &

exec casty node
