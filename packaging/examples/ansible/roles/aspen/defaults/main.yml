---
# These have no default:
#
# aspen_package       the Debian package, as a file on the control node
# aspen_id            each member's line in the cluster file
# aspen_token         the token for all keys, and for monitoring
# aspen_admin_token   the token for backups and changes to the cluster
#
# A member's name in the inventory is also its address, unless the host has an aspen_address.

# The inventory group of the members.
aspen_group: aspen
# A member listens on all IPv4 addresses. "[::]" includes IPv6.
aspen_listen: 0.0.0.0
# Further settings by their full keys, such as {raft.log_keep: 1GiB}.
aspen_settings: {}
# The applications by name, each with the keys of a table [http.clients.NAME].
aspen_clients: {}

# The new tokens, during a rotation.
aspen_second_token: ""
aspen_second_admin_token: ""

# The hosts whose data is set aside and copied from the others, unless their nodes work. Give it on the
# command line only: a member that is merely stopped would be replaced too.
aspen_replace: []
# The cluster that these hosts join after a restore, which prints this ID.
aspen_cluster_id: ""

# How many seconds a restart waits until the cluster can do without the node, and until the node is ready.
aspen_wait_seconds: 300

# For tasks_from: client. The application aspen_client gets the files token and ca.crt there.
aspen_client_dir: /etc/{{ aspen_client }}/aspen
aspen_client_group: root

# For tasks_from: backup. A directory on the control node.
aspen_backup_dir: "{{ playbook_dir }}/backups"
