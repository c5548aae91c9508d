# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with tests/system/hosts/run
# sops, through the agent's transit API.

# Debian has no sops. If it is not in PATH, it is installed from conda-forge into the build tree.
needs_sops() {
    PATH=$PATH:$build/sops/bin
    command -v sops >/dev/null ||
        micromamba create -qy -p "$build/sops" -c conda-forge go-sops >/dev/null 2>&1 ||
        skip "sops is not installed, and micromamba could not install conda-forge's go-sops"
}

# sops_decrypts FILE VERSION: the file is encrypted under that version, and has the original text.
sops_decrypts() {
    grep -q "enc: vault:v$2:" "$1" || fail_with_log "$1" "not encrypted under version $2"
    not grep -q horse "$1"
    VAULT_TOKEN=$(cat "$agent_dir/bearer") sops decrypt "$1" | cmp - "$agent_dir/settings.yaml"
}

sops_decrypts_files_from_before_and_after_a_rotation() {
    local new=$agent_dir/settings.enc.yaml old=$agent_dir/old.enc.yaml
    needs_sops
    agent_start
    agent_recipe officer sops-key.sh >/dev/null

    echo "password: correct horse" >"$agent_dir/settings.yaml"
    agent_recipe client sops-encrypt.sh
    sops_decrypts "$new" 1

    cp "$new" "$old"
    agent_recipe client sops-rotate.sh >/dev/null
    agent_recipe client sops-rewrap.sh >/dev/null
    sops_decrypts "$new" 2
    sops_decrypts "$old" 1

    VAULT_TOKEN=wrong not sops decrypt "$old" >/dev/null 2>&1
    note "$(sops --version --disable-version-check | head -n 1)"
}

tests_sops=(sops_decrypts_files_from_before_and_after_a_rotation)
