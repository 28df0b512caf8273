---
# Tasks with secrets have no_log, which also hides their errors. So this one names a missing variable.
- name: Check the play and its variables
  ansible.builtin.assert:
    that:
      - ansible_play_batch | length == 1
      - aspen_id is defined
      - aspen_token is defined
      - aspen_admin_token is defined
      - aspen_clients.values() | rejectattr('token', 'defined') | length == 0
      - aspen_replace is not string
    fail_msg: The role needs "serial" to be 1, and the variables that defaults/main.yml describes.
    quiet: true

- name: Install the package
  ansible.builtin.import_tasks: install.yml

- name: Find the cluster's secret and CA
  ansible.builtin.import_tasks: cluster_file.yml

- name: Configure the member
  ansible.builtin.import_tasks: configure.yml

- name: Ask the node whether a setting needs a restart
  ansible.builtin.uri:
    url: https://127.0.0.1:8080/status
    ca_path: /etc/aspen-api/ca.crt
    use_proxy: false
    headers:
      Authorization: Bearer {{ aspen_token }}
  register: aspen_status
  check_mode: false
  when: not ansible_check_mode or aspen_plan is not changed
  no_log: true

- name: Restart the node
  when: aspen_status.json.restart_needed | default([]) | length > 0
  block:
    - name: Wait until the cluster can do without the node
      ansible.builtin.include_tasks: wait.yml
      vars:
        aspen_probe: readyz?restart&verbose

    - name: Restart the service
      ansible.builtin.systemd_service:
        name: aspen-node
        state: restarted

    - name: Wait until the node is ready
      ansible.builtin.include_tasks: wait.yml
      vars:
        aspen_probe: readyz?verbose
