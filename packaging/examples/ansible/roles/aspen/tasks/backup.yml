---
- name: Create a private directory on the control node
  ansible.builtin.file:
    path: "{{ aspen_backup_dir }}"
    state: directory
    mode: "0700"
  delegate_to: localhost
  become: false

- name: Create a private directory on the member
  ansible.builtin.tempfile:
    path: /var/tmp
    state: directory
  register: aspen_temporary

- name: Make a backup, and fetch it
  block:
    - name: Make a verified backup
      ansible.builtin.command:
        argv: [aspenctl, backup, "{{ aspen_temporary.path }}/backup.db"]
      changed_when: true

    # With become, the file passes through the module's result.
    - name: Fetch the backup
      ansible.builtin.fetch:
        src: "{{ aspen_temporary.path }}/backup.db"
        dest: "{{ aspen_backup_dir }}/aspen-{{ now(utc=true, fmt='%Y%m%d-%H%M%S') }}.db"
        flat: true
      no_log: true
  always:
    - name: Remove the member's copy
      ansible.builtin.file:
        path: "{{ aspen_temporary.path }}"
        state: absent
