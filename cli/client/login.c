/* SPDX-License-Identifier: Apache-2.0
 *
 * The one login that most commands have, and the changes that they send with it.
 */
#include "cli/client/login.h"

#include <assert.h>
#include <stdlib.h>

static struct login *command_login;

static void close_command_login(void)
{
    login_close(command_login);
}

struct login *login_connect(void)
{
    assert(!command_login);

    cli_exit_on_failure(login_open(cli_options.token, cli_options.pin_file, &command_login));

    atexit(close_command_login);
    return command_login;
}

enum cli_exit login_change(struct login *login, ProtobufCMessage *body, Kmw__Reply **ret)
{
    Kmw__Request request = km_request_of(body);

    return CLI_LOGGED(login_try_call, login, &request, true /* is_change */, ret);
}
