---
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ aspen_package }}"
    dest: /var/cache/aspen.deb
    mode: "0644"
  register: aspen_package_copy

- name: Leave the rest of a check out, because it depends on the new package
  ansible.builtin.meta: end_role
  when:
    - ansible_check_mode
    - aspen_package_copy is changed

- name: Find out whether the package is new
  ansible.builtin.apt:
    deb: /var/cache/aspen.deb
  check_mode: true
  register: aspen_new_package

- name: Find out whether the node runs
  ansible.builtin.systemd_service:
    name: aspen-node
  register: aspen_service

# A new package restarts a running node.
- name: Wait until the cluster can do without the node
  ansible.builtin.include_tasks: wait.yml
  vars:
    aspen_probe: readyz?restart&verbose
  when:
    - aspen_new_package is changed
    - aspen_service.status.ActiveState == "active"

- name: Install the package
  ansible.builtin.apt:
    deb: /var/cache/aspen.deb
  when: aspen_new_package is changed  # noqa: no-handler
