/* SPDX-License-Identifier: Apache-2.0
 *
 * Object search (PKCS#11 v2.40 5.7). Session objects are returned first, then token objects.
 * Those are fetched with their attributes, one page at a time, so the cost of a search depends
 * on how many results the application takes.
 *
 * Aliases of token keys come last. An application that looks up its key by label must get the
 * key, not the copy that OpenSSL's provider has made and may destroy. Runs under the session's
 * lock.
 */
#include "common/pkcs11/attr.h"
#include "module/api/guard.h"
#include "module/api/shared.h"
#include "module/core/fixed_object.h"
#include "module/core/listing.h"
#include "module/core/new_template.h"
#include "module/core/remote.h"
#include "module/core/session_object.h"

#include <stdlib.h>

#define PAGE_FIRST 16 /* most searches look for one object */

struct collector {
    struct km_find *find;
    bool is_user;
    bool wants_aliases;
    CK_RV rv;
};

/* Called under the module lock. */
static void collect(struct km_object_entry *object, void *arg)
{
    struct collector *c = arg;

    if (c->rv != CKR_OK || (object->is_private && !c->is_user) ||
        object->cached->is_alias != c->wants_aliases)
        return;
    if (km_session_object_matches(object->cached->object, c->find->template))
        c->rv = km_find_add(c->find, object->handle);
}

static int compare_handles(const void *a, const void *b)
{
    CK_OBJECT_HANDLE x = *(const CK_OBJECT_HANDLE *)a;
    CK_OBJECT_HANDLE y = *(const CK_OBJECT_HANDLE *)b;

    return (x > y) - (x < y);
}

static CK_RV add_session_objects(struct km_session *session, bool are_aliases)
{
    struct km_find *find = &session->find;
    struct collector c = {.find = find, .wants_aliases = are_aliases, .rv = CKR_OK};
    size_t first = find->n_handles;

    km_module_lock();
    c.is_user = km_token_entry_user(session->token) == CKU_USER;
    km_object_entry_each_session_object(session->token, collect, &c);
    km_module_unlock();
    if (find->n_handles > first + 1)
        qsort(find->handles + first, find->n_handles - first, sizeof(CK_OBJECT_HANDLE),
              compare_handles);
    return c.rv;
}

static CK_RV add_aliases(struct km_session *session)
{
    session->find.has_more_aliases = false;
    return add_session_objects(session, true /* aliases */);
}

static CK_RV begin(struct km_session *session, const CK_ATTRIBUTE *attrs, CK_ULONG n)
{
    struct km_find *find = &session->find;

    KM_TRY(km_template_read(attrs, n, &find->template));

    const Kmw__Attr *token_attr =
        km_attr_find(find->template->attrs, find->template->n_attrs, CKA_TOKEN);
    bool is_on_token = token_attr && token_attr->value.data[0] != 0;
    find->has_more_remote = !token_attr || is_on_token;
    find->page = PAGE_FIRST;
    km_listing_begin(session);
    find->has_more_aliases = !is_on_token;
    KM_TRY(km_fixed_objects_find(session));
    return is_on_token ? CKR_OK : add_session_objects(session, false /* aliases */);
}

CK_RV C_FindObjectsInit(CK_SESSION_HANDLE hSession, CK_ATTRIBUTE *pTemplate, CK_ULONG ulCount)
{
    KM_SESSION(session, hSession);

    KM_REQUIRE(pTemplate || ulCount == 0, CKR_ARGUMENTS_BAD);
    if (session->find.is_interrupted)
        km_find_end(&session->find);

    KM_REQUIRE(!session->find.is_active, CKR_OPERATION_ACTIVE);
    KM_TRY(km_login_resume(session->token));

    CK_RV rv = begin(session, pTemplate, ulCount);
    if (rv == CKR_OK)
        session->find.is_active = true;
    else
        km_find_end(&session->find);
    return rv;
}

/* Issues handles for one page of objects, and moves the cursor past it. */
static CK_RV take_page(struct km_session *session, Kmw__Reply *reply)
{
    struct km_find *find = &session->find;
    Kmw__ObjectsReply *page = reply->objects;

    for (size_t i = 0; i < page->n_objects; i++) {
        KM_CLEANUP(km_cached_object_unrefp) struct km_cached_object *cached = NULL;
        CK_OBJECT_HANDLE handle;

        KM_TRY(km_remote_take_object(reply, i, &cached));
        memcpy(find->after, cached->object->id.data, KM_ID_LEN);
        find->has_after = true;
        KM_TRY(km_object_entry_put(session, KM_SESSION_NONE, cached, &handle));
        KM_TRY(km_find_add(find, handle));
    }

    find->has_more_remote = page->more && page->n_objects > 0;
    find->as_of = page->as_of;
    km_listing_add_page(session);
    return CKR_OK;
}

static CK_RV fetch(struct km_session *session)
{
    struct km_find *find = &session->find;
    Kmw__ObjectFind op = KMW__OBJECT_FIND__INIT;
    Kmw__Request request = km_request_of(&op.base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    op.template_ = find->template;
    op.after = km_bytes(find->after, find->has_after ? KM_ID_LEN : 0);
    op.as_of = find->as_of;
    op.max = find->page;

    CK_RV rv = km_remote_call(session->token, &request, KM_REMOTE_READ, KMW__REPLY__RESULT_OBJECTS,
                              &reply);

    /* A server of an earlier release refuses as_of, which a newer one gave with the last page. */
    if (rv == CKR_FUNCTION_NOT_SUPPORTED && op.as_of != 0) {
        find->as_of = 0;
        return fetch(session);
    }

    KM_TRY(rv);
    find->n_handles = find->n_returned = 0; /* the previous page has been returned completely */
    find->page = KM_FIND_PAGE_MAX;
    return take_page(session, reply);
}

CK_RV C_FindObjects(CK_SESSION_HANDLE hSession, CK_OBJECT_HANDLE_PTR phObject,
                    CK_ULONG ulMaxObjectCount, CK_ULONG_PTR pulObjectCount)
{
    KM_SESSION(session, hSession);
    struct km_find *find = &session->find;
    CK_ULONG n = 0;

    KM_REQUIRE(find->is_active, CKR_OPERATION_NOT_INITIALIZED);
    KM_REQUIRE(pulObjectCount && (phObject || ulMaxObjectCount == 0), CKR_ARGUMENTS_BAD);

    while (n < ulMaxObjectCount && find->error == CKR_OK) {
        if (find->n_returned < find->n_handles)
            phObject[n++] = find->handles[find->n_returned++];
        else if (find->has_more_remote)
            find->error = fetch(session);
        else if (find->has_more_aliases)
            find->error = add_aliases(session);
        else
            break;
    }

    /* Applications take a short count for the end of the results, so a failure returns none. */
    *pulObjectCount = find->error == CKR_OK ? n : 0;
    find->is_interrupted |= find->error != CKR_OK;
    return find->error;
}

CK_RV C_FindObjectsFinal(CK_SESSION_HANDLE hSession)
{
    KM_SESSION(session, hSession);
    KM_REQUIRE(session->find.is_active, CKR_OPERATION_NOT_INITIALIZED);
    km_find_end(&session->find);
    return CKR_OK;
}
