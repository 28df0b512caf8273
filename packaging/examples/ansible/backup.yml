---
- name: Fetch a backup
  hosts: aspen
  become: true
  gather_facts: false
  tasks:
    - name: Find the members that serve
      ansible.builtin.command: aspenctl health
      register: aspen_health
      changed_when: false
      failed_when: false
      check_mode: false
      ignore_unreachable: true

    - name: Back up one member
      ansible.builtin.include_role:
        name: aspen
        tasks_from: backup
      vars:
        aspen_serving: >-
          {{ ansible_play_hosts | map('extract', hostvars) | selectattr('aspen_health.rc', 'defined')
             | sort(attribute='aspen_health.rc') | map(attribute='inventory_hostname') }}
      when:
        - not ansible_check_mode
        - inventory_hostname == (aspen_serving + ansible_play_hosts) | first
