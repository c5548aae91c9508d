# SPDX-License-Identifier: Apache-2.0
# Converts a Markdown table with two columns, of which the first is in backquotes, to a roff list.
BEGIN { FS = "|" }

/^\| `/ {
    gsub(/`/, "", $2)
    print_tag(trim($2))
    print roff(trim($3))
}
