# SPDX-License-Identifier: Apache-2.0
# Converts a Markdown table to a roff list of its first and last columns. The first is in backquotes
# or a number.
BEGIN { FS = "|" }

/^\| [`0-9]/ {
    gsub(/`/, "", $2)
    print_tag(trim($2))
    print roff(trim($(NF - 1)))
}
