# SPDX-License-Identifier: Apache-2.0
# Fish completion for keymoot.

function __keymoot_complete
    set -l words (commandline -opc | string replace -r '^~/' "$HOME/")
    set -l typed (commandline -ct)

    $words[1] --complete $words[2..] "$typed" 2>/dev/null | string match -- '*'
    or __fish_complete_path "$typed"
end

complete -c keymoot -f -a '(__keymoot_complete)'
