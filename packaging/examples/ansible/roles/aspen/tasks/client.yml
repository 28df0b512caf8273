---
- name: Read the CA's certificate
  ansible.builtin.slurp:
    src: /etc/aspen-api/ca.crt
  delegate_to: "{{ item }}"
  loop: "{{ groups[aspen_group] }}"
  loop_control:
    break_when: aspen_copies.content is defined
  register: aspen_copies
  ignore_unreachable: true
  failed_when: false

- name: Make sure that a member has the CA's certificate
  ansible.builtin.assert:
    that: aspen_copies.results | selectattr('content', 'defined') | length > 0 or ansible_check_mode
    fail_msg: No member that is up has the certificate.
    quiet: true

- name: Create the application's directory
  ansible.builtin.file:
    path: "{{ aspen_client_dir }}"
    state: directory
    mode: "0755"

- name: Install the CA's certificate
  ansible.builtin.copy:
    content: "{{ aspen_copies.results | selectattr('content', 'defined') | map(attribute='content') | first | default('') | b64decode }}"
    dest: "{{ aspen_client_dir }}/ca.crt"
    mode: "0644"

# During a rotation, the application gets the new token.
- name: Install the token
  ansible.builtin.copy:
    content: "{{ aspen_clients[aspen_client].second_token | default(aspen_clients[aspen_client].token) }}\n"
    dest: "{{ aspen_client_dir }}/token"
    owner: root
    group: "{{ aspen_client_group }}"
    mode: "0640"
  no_log: true
