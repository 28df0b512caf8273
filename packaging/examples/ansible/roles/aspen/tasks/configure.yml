---
- name: Prepare the join command
  ansible.builtin.set_fact:
    aspen_join: >-
      {{ ['aspenctl', 'join', '-', '--json', '--id', aspen_id | string]
         + (['--replace'] if inventory_hostname in aspen_replace else [])
         + (['--cluster-id', aspen_cluster_id] if aspen_cluster_id else []) }}
    aspen_cluster_file: "{{ lookup('ansible.builtin.template', 'cluster.toml.j2') }}"
  vars:
    aspen_stored_file: "{{ aspen_copy.content | b64decode if aspen_holders else aspen_generated.stdout }}"
  no_log: true

- name: Write the configuration
  ansible.builtin.template:
    src: config.toml.j2
    dest: /etc/aspen/config.toml
    owner: aspen
    group: aspen
    mode: "0640"
    backup: true
  register: aspen_config
  no_log: true

- name: Check the configuration, or else put the former one back
  block:
    - name: Plan the join
      ansible.builtin.command:
        argv: "{{ aspen_join + ['--dry-run'] }}"
        stdin: "{{ aspen_cluster_file }}"
      register: aspen_plan
      changed_when: ansible_check_mode and aspen_plan.rc == 0 and (aspen_plan.stdout | from_json).status == "planned"
      check_mode: false
      no_log: true

    # Work that is planned may be what the configuration still lacks, such as a certificate.
    - name: Compare the configuration with the data
      ansible.builtin.command: aspen-node --check-config
      when: (aspen_plan.stdout | from_json).status == "nothing_to_do"
      changed_when: false
  rescue:
    - name: Put the former configuration back
      ansible.builtin.copy:
        src: "{{ aspen_config.backup_file }}"
        dest: /etc/aspen/config.toml
        remote_src: true
        owner: aspen
        group: aspen
        mode: "0640"
      when: aspen_config.backup_file is defined
      no_log: true

    # Aspen's messages never show a secret.
    - name: Report the error
      ansible.builtin.fail:
        msg: "{{ aspen_plan.stderr if aspen_plan is failed else ansible_failed_result.stderr }}"
  always:
    - name: Remove the copy of the former configuration
      ansible.builtin.file:
        path: "{{ aspen_config.backup_file }}"
        state: absent
      when: aspen_config.backup_file is defined

- name: Apply the cluster file
  when: (aspen_plan.stdout | from_json).status == "planned"
  block:
    - name: Join the cluster
      ansible.builtin.command:
        argv: "{{ aspen_join + ['--yes'] }}"
        stdin: "{{ aspen_cluster_file }}"
      register: aspen_joined
      changed_when: aspen_joined.rc == 0 and (aspen_joined.stdout | from_json).changed
      no_log: true
  rescue:
    - name: Report the error
      ansible.builtin.fail:
        msg: "{{ aspen_joined.stderr }}"

# This is no handler, because a run that was interrupted would leave a revoked token in force.
- name: Reload the node
  ansible.builtin.systemd_service:
    name: aspen-node
    state: reloaded
  changed_when: aspen_config is changed
