# SPDX-License-Identifier: Apache-2.0
# Converts a sample configuration to roff. A comment describes the settings that follow it. A
# setting that is commented out has no space after the "#".

function flush() {
    if (settings != "")
        printf ".PP\n.nf\n%s.fi\n.RS\n%s.RE\n", settings, comment
    else if (comment != "")
        printf ".PP\n%s", comment
    settings = comment = ""
}

/^# SPDX/ { next }

/^#$/ {
    comment = comment ".sp\n"
    next
}

/^$/ {
    flush()
    next
}

/^# --- .* ---$/ {
    flush()
    print ".SS " roff(substr($0, 7, length($0) - 10))
    next
}

/^# / {
    if (settings != "")
        flush()

    line = roff(substr($0, 3)) "\n"
    comment = comment (/^#  / ? ".nf\n" line ".fi\n" : line)
    next
}

{ settings = settings ".B " roff($0) "\n" }

END { flush() }
