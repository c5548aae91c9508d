# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash disable=SC2034,SC2154 # variables are shared with tests/system/hosts/run
# Shared by the tests of the programs that use `keymoot agent`. Commands and configurations are the
# blocks of their guides.
agent_dir=$scratch/agent
agent_address=127.0.0.1:$((web + 8))

agent_snip() {
    SNIPPET_PAGE=$(page_with "$1" guides/vault-clients.md guides/mariadb.md) \
        snip "$@" | sed -E "s/127.0.0.1:8200?/$agent_address/; s|client/shop-1|client/app|"
}

# agent_recipe client|officer NAME [WORD=VALUE]...: runs a block of commands in $agent_dir.
agent_recipe() {
    local commands
    commands=$(agent_snip "${@:2}")
    (cd "$agent_dir" && PATH=$bin:$PATH KEYMOOT_CONF=$scratch/c/$1.conf bash -euc "$commands")
}

# Creates the token on the first call, and starts the agent.
agent_start() {
    start_all_servers
    if [ ! -d "$agent_dir" ]; then
        mkdir "$agent_dir"
        agent_recipe officer agent-token.sh >/dev/null
    fi

    agent_stop
    (
        cd "$agent_dir" || exit
        PATH=$bin:$PATH bash -euc "exec $(agent_snip agent-start.sh)" >>log 2>&1 &
        echo $! >pid
    )
    wait_until is_listening "${agent_address#*:}"
}

agent_stop() { stop_daemon "$agent_dir/pid" TERM; }

# agent_logs_after PATTERN COMMAND...: runs the command, and waits for a new line in the log.
agent_logs_after() {
    local n_lines
    n_lines=$(wc -l <"$agent_dir/log")
    "${@:2}"
    wait_until prints "$1" tail -n +$((n_lines + 1)) "$agent_dir/log"
}
