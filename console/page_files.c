/* SPDX-License-Identifier: Apache-2.0
 *
 * The table of the page's files.
 */
#include "console/page_files.h"

#include "common/util/array.h"

#include <string.h>

/* clang-format off */
static const struct {
    const char *path;
    const char *content;
} files[] = {
    {"/address.js", (const char[]){
#embed "page/address.js"
    , 0}},
    {"/charts.js", (const char[]){
#embed "page/charts.js"
    , 0}},
    {"/diff.js", (const char[]){
#embed "page/diff.js"
    , 0}},
    {"/dom.js", (const char[]){
#embed "page/dom.js"
    , 0}},
    {"/icon.svg", (const char[]){
#embed "page/icon.svg"
    , 0}},
    {"/index.html", (const char[]){
#embed "page/index.html"
    , 0}},
    {"/main.js", (const char[]){
#embed "page/main.js"
    , 0}},
    {"/problems.js", (const char[]){
#embed "page/problems.js"
    , 0}},
    {"/style.css", (const char[]){
#embed "page/style.css"
    , 0}},
    {"/table.js", (const char[]){
#embed "page/table.js"
    , 0}},
    {"/token.js", (const char[]){
#embed "page/token.js"
    , 0}},
    {"/traffic.js", (const char[]){
#embed "page/traffic.js"
    , 0}},
    {"/view_activity.js", (const char[]){
#embed "page/view_activity.js"
    , 0}},
    {"/view_audit.js", (const char[]){
#embed "page/view_audit.js"
    , 0}},
    {"/view_details.js", (const char[]){
#embed "page/view_details.js"
    , 0}},
    {"/view_governance.js", (const char[]){
#embed "page/view_governance.js"
    , 0}},
    {"/view_keys.js", (const char[]){
#embed "page/view_keys.js"
    , 0}},
    {"/view_overview.js", (const char[]){
#embed "page/view_overview.js"
    , 0}},
};
/* clang-format on */

const char *console_page_file(const char *path)
{
    for (size_t i = 0; i < KM_COUNT(files); i++)
        if (strcmp(path, files[i].path) == 0)
            return files[i].content;

    return nullptr;
}
