---
- name: Wait for /{{ aspen_probe }}
  ansible.builtin.uri:
    url: https://127.0.0.1:8080/{{ aspen_probe }}
    ca_path: /etc/aspen-api/ca.crt
    use_proxy: false
    return_content: true
  register: aspen_answer
  until: aspen_answer is succeeded
  retries: "{{ aspen_wait_seconds }}"
  delay: 1
  when: not ansible_check_mode
