# SPDX-License-Identifier: Apache-2.0
# Converts a Markdown table with two columns, the first in backquotes or a number, to a roff list.
BEGIN { FS = "|" }

/^\| [`0-9]/ {
    gsub(/`/, "", $2)
    print_tag(trim($2))
    print roff(trim($3))
}
