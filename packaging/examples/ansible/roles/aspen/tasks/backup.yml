---
- name: Create a private directory on the control node
  ansible.builtin.file:
    path: "{{ aspen_backup_dir }}"
    state: directory
    mode: "0700"
  delegate_to: localhost
  become: false

# It is the login user's, because a fetch with become would pass the whole file through memory.
- name: Create a private directory on the member
  ansible.builtin.tempfile:
    path: /var/tmp
    state: directory
  become: false
  register: aspen_temporary

- name: Make a backup, and fetch it
  block:
    - name: Make a verified backup
      ansible.builtin.command:
        argv: [aspenctl, backup, "{{ aspen_temporary.path }}/backup.db"]
      changed_when: true

    - name: Fetch the backup
      ansible.builtin.fetch:
        src: "{{ aspen_temporary.path }}/backup.db"
        dest: "{{ aspen_backup_dir }}/aspen-{{ now(utc=true, fmt='%Y%m%d-%H%M%S') }}.db"
        flat: true
      become: false
  always:
    - name: Remove the member's copy
      ansible.builtin.file:
        path: "{{ aspen_temporary.path }}"
        state: absent
