# SPDX-License-Identifier: Apache-2.0
# Functions for the other awk programs in this directory.

# Returns `text` as a line of roff. What is in backquotes becomes bold.
function roff(text) {
    gsub(/\\/, "\\e", text)
    gsub(/-/, "\\-", text)
    gsub(/'/, "\\(aq", text)
    while (sub(/`/, "\\fB", text))
        sub(/`/, "\\fR", text)
    return "\\&" text
}

# Begins an entry of a list.
function print_tag(text) {
    print ".TP"
    print ".B " roff(text)
}

function trim(text) {
    sub(/^ +/, "", text)
    sub(/ +$/, "", text)
    return text
}
