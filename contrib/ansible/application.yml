# SPDX-License-Identifier: Apache-2.0
# Sets up an application: the policy, a token, its identity, a key and a secret. A second run
# changes nothing. It needs only Debian's ansible-core, and keymoot on each machine.
#
#   ansible-playbook -i inventory application.yml -e @secrets.yml
#
# The officer's commands run on the control machine. `officer_dir` has the officer's officer.conf
# and the policy.yaml to apply, and receives the token's PINs. Keep `database_password` in Ansible
# Vault. A change that needs approval fails with status 13; repeat the play after the votes.
- name: Set up an application's keys
  hosts: applications
  gather_facts: false
  vars:
    identity: "client/{{ inventory_hostname_short }}"
    token: "{{ inventory_hostname_short }}"
    officer_dir: "{{ playbook_dir }}/officer"
    application_dir: /etc/keymoot

    as_officer: --config officer.conf
    as_application: >-
      --config {{ application_dir }}/client.conf --token {{ token }}
      --pin-file {{ application_dir }}/{{ token }}.pin

  tasks:
    - name: Apply the policy
      ansible.builtin.command:
        cmd: keymoot policy apply policy.yaml --yes --json {{ as_officer }}
        chdir: "{{ officer_dir }}"
      delegate_to: localhost
      run_once: true
      register: result
      changed_when: result.rc == 0 and (result.stdout | from_json).changed

    - name: Create the token
      ansible.builtin.command:
        cmd: >-
          keymoot token create {{ token }} --owner {{ identity }} --generate
          --pin-file {{ token }}.pin --json {{ as_officer }}
        chdir: "{{ officer_dir }}"
      delegate_to: localhost
      register: result
      changed_when: result.rc == 0 and (result.stdout | from_json).changed

    - name: Check whether the application is enrolled
      ansible.builtin.stat:
        path: "{{ application_dir }}/client.conf"
      register: configuration

    # The invitation is a secret, so it goes from one command to the other without a file.
    - name: Invite the application
      ansible.builtin.command:
        cmd: >-
          keymoot identity invite {{ identity }} --token {{ token }} --pin-file {{ token }}.pin
          --out - {{ as_officer }}
        chdir: "{{ officer_dir }}"
      delegate_to: localhost
      when: not configuration.stat.exists
      register: invitation
      no_log: true

    - name: Enroll the application
      ansible.builtin.command:
        cmd: keymoot enroll --dir {{ application_dir }}
        stdin: "{{ invitation.stdout }}"
      when: not configuration.stat.exists
      no_log: true

    - name: Create the key
      ansible.builtin.command:
        cmd: keymoot key create tls --algorithm ec-p256 --json {{ as_application }}
      register: result
      changed_when: result.rc == 0 and (result.stdout | from_json).changed

    - name: Store the secret
      ansible.builtin.command:
        cmd: keymoot secret put database/password --json {{ as_application }}
        stdin: "{{ database_password }}"
        stdin_add_newline: false
      register: result
      changed_when: result.rc == 0 and (result.stdout | from_json).changed
      no_log: true
