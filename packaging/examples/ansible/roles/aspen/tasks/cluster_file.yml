---
# Each member keeps a copy of the cluster file. Only the first member of a new cluster generates one.
- name: Look for this member's cluster file
  ansible.builtin.stat:
    path: /etc/credstore/aspen-node.cluster.toml
    get_checksum: false
  register: aspen_own_copy

# A host that is unreachable fails the play: it may be the only one that has the file.
- name: Look for the other members' cluster files
  ansible.builtin.stat:
    path: /etc/credstore/aspen-node.cluster.toml
    get_checksum: false
  delegate_to: "{{ item }}"
  loop: "{{ [] if aspen_own_copy.stat.exists else groups[aspen_group] }}"
  register: aspen_other_copies

- name: Choose a cluster file
  ansible.builtin.set_fact:
    aspen_holders: >-
      {{ [inventory_hostname] if aspen_own_copy.stat.exists
         else aspen_other_copies.results | selectattr('stat.exists') | map(attribute='item') }}

- name: Read the cluster file
  ansible.builtin.slurp:
    src: /etc/credstore/aspen-node.cluster.toml
  delegate_to: "{{ aspen_holders | first | default(inventory_hostname) }}"
  when: aspen_holders | length > 0
  register: aspen_copy
  no_log: true

- name: Generate the secret and the CA of a new cluster
  ansible.builtin.shell: |
    set -e
    dir=$(mktemp -d -p /run)
    trap 'rm -r "$dir"' EXIT
    aspenctl cluster-file "$dir/cluster.toml" 1=localhost >/dev/null
    cat "$dir/cluster.toml"
  when: aspen_holders | length == 0
  register: aspen_generated
  changed_when: false
  check_mode: false
  no_log: true
