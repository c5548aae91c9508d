# SPDX-License-Identifier: Apache-2.0
# Converts the output of --help to roff. With is_command set, the input is the help of any number of
# commands, and each becomes a subsection.

function end_block() {
    if (block == "literal")
        print is_command ? ".fi\n.RE" : ".fi"
    block = ""
}

function begin_literal() {
    print is_command ? ".RS 4\n.nf" : ".nf"
    block = "literal"
}

function print_heading(text) {
    if (!is_command)
        print ".SH " toupper(text)
    else if (text != "Options")
        print ".PP\n" text ":"
}

/^Usage: / {
    end_block()
    name = substr($0, length("Usage: keymoot ") + 1)
    sub(/ [^a-z].*| [a-z]+\/.*/, "", name)
    print is_command ? ".SS " roff(name) : ".SH SYNOPSIS"
    begin_literal()
    print roff(substr($0, length("Usage: ") + 1))
    indent = length("Usage: ")
    needs_description = !is_command
    next
}

/^$/ {
    if (block != "list")
        end_block()
    next
}

/^Options:$/ || (!is_command && /^[A-Z][a-z ]+:$/) {
    print_heading(substr($0, 1, length($0) - 1))
    block = "list"
    next
}

/^Example:$/ {
    print_heading("Example")
    begin_literal()
    indent = 2
    next
}

block == "literal" {
    print roff(substr($0, indent + 1))
    next
}

# The common option is described once.
block == "list" && is_command && /^  --help / { next }

# An entry's name has one or two words.
block == "list" && /^   ?[^ ]/ {
    line = trim($0)
    match(line, /^[^ ]+( [^ ]+)?/)
    print_tag(substr(line, 1, RLENGTH))
    print roff(trim(substr(line, RLENGTH + 1)))
    next
}

block == "list" && /^ / {
    print roff(trim($0))
    next
}

{
    if (block != "text")
        print needs_description ? ".SH DESCRIPTION" : ".PP"
    needs_description = 0
    block = "text"
    print roff($0)
}

END { end_block() }
