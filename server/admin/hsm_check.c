/* SPDX-License-Identifier: Apache-2.0
 *
 * `keymoot hsm check` runs the ceremonies and key operations of a scratch cluster on a token, in
 * each mode. If a step fails, the objects are removed and the mode starts again with the next
 * setting that may help, so the settings that it recommends have passed every step. Main thread.
 */
#include "server/admin/hsm_check.h"

#include "common/util/array.h"
#include "common/util/result.h"
#include "common/util/sha256.h"
#include "common/util/try.h"
#include "server/backend/pkcs11/ceremony/ceremony.h"
#include "common/seal/storage_key.h"

#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

/* In the order in which they are tried. */
enum mode { MASTER_KEY, NATIVE, WRAP, N_MODES };
static const char *const mode_names[N_MODES] = {KM_HSM_MASTER_KEY_MODE, "native", "wrap"};

/* The settings to try, in this order, if a failure has all that `symptom` specifies. */
static const struct alternative {
    struct km_hsm_failure symptom;
    const char *name;
    const char *value;
} alternatives[] = {
    {{.attribute = CKA_ALLOWED_MECHANISMS}, "allowed_mechanisms", "no"},
    {{.attribute = CKA_UNWRAP_TEMPLATE}, "unwrap_template", "no"},
    {{.attribute = CKA_WRAP_WITH_TRUSTED}, "trusted", "no"},
    {{.step = KM_HSM_TRUST}, "trusted", "no"},
    {{.attribute = CKA_VALUE_LEN}, "value_len", "no"},
    {{.attribute = CKA_VALUE_LEN, .is_missing = true}, "value_len", "yes"},
    {{.mechanism = CKM_RSA_PKCS_OAEP}, "oaep_hash", "sha256"},
    {{.mechanism = CKM_RSA_PKCS_OAEP}, "oaep_hash", "sha1"},
    {{.step = KM_HSM_KEY_SET_TEST}, "wrap_mechanism", "0x210b"},
    {{.step = KM_HSM_KEY_SET_TEST}, "wrap_mechanism", "0x210a"},
    {{.mechanism = CKM_AES_GCM}, "gcm_iv", "caller"},
    {{.mechanism = CKM_AES_GCM}, "gcm_iv", "overwritten"},
    {{.mechanism = CKM_AES_GCM}, "gcm_iv", "appended"},
    {{.step = KM_HSM_KEY_SET}, "mac", "generic"},
    {{.step = KM_HSM_KEY_SET}, "mac", "typed"},
    {{.step = KM_HSM_KEY_SET}, "mac", "nshield"},
    {{.step = KM_HSM_KEY_SET}, "mac", "rsa"},
};
#define N_ALTERNATIVES KM_COUNT(alternatives)

/* The attempts in one mode. */
struct trial {
    bool was_tried[N_ALTERNATIVES];
    bool is_applied[N_ALTERNATIVES];
    bool works;
};

struct check {
    const struct km_conf_hsm *given;
    struct km_hsm_conf conf;
    const char *so_pin;
    const char *unit_lines; /* that the unit lacks, or NULL */
    char cluster[32];
    char sponsor[32]; /* the cluster that stands for another HSM */
    struct trial trials[N_MODES];
};

static volatile sig_atomic_t is_interrupted;

static void on_signal(int number)
{
    (void)number;
    is_interrupted = true;
}

bool km_hsm_check_is_interrupted(void)
{
    return is_interrupted;
}

static void catch_signals(void)
{
    struct sigaction action = {.sa_handler = on_signal, .sa_flags = SA_RESTART};

    sigaction(SIGHUP, &action, NULL);
    sigaction(SIGPIPE, &action, NULL);
    sigaction(SIGTERM, &action, NULL);

    /* A second Ctrl-C ends the command even if the library hangs. */
    action.sa_flags |= (int)SA_RESETHAND;
    sigaction(SIGINT, &action, NULL);
}

/* --- settings --- */

static enum mode given_mode(const struct check *check)
{
    if (check->given->is_master_key_only)
        return MASTER_KEY;
    return check->given->conf.quirks.mode == KM_HSM_NATIVE ? NATIVE : WRAP;
}

/* Returns false if `quirks` already has the setting. */
static bool apply(const struct alternative *setting, struct km_hsm_quirks *quirks)
{
    uint8_t before[sizeof(*quirks)];

    memcpy(before, quirks, sizeof(before));
    return km_hsm_quirk_set(quirks, setting->name, setting->value, NULL) == KM_OK &&
           memcmp(before, (const uint8_t *)quirks, sizeof(before)) != 0;
}

/* Returns the given settings in `mode`, with the changes that its trial has made. */
static struct km_hsm_conf settings_for(const struct check *check, enum mode mode)
{
    struct km_hsm_conf conf = check->conf;

    if (mode != MASTER_KEY)
        conf.quirks.mode = mode == NATIVE ? KM_HSM_NATIVE : KM_HSM_WRAP;
    for (size_t i = 0; i < N_ALTERNATIVES; i++)
        if (check->trials[mode].is_applied[i])
            apply(&alternatives[i], &conf.quirks);
    return conf;
}

/* True if `trial` (may be NULL) has changed the setting whose name begins `assignment`. */
static bool has_changed(const struct trial *trial, const char *assignment)
{
    size_t len = strcspn(assignment, "=");

    for (size_t i = 0; trial && i < N_ALTERNATIVES; i++)
        if (trial->is_applied[i] && strncmp(assignment, alternatives[i].name, len) == 0)
            return true;
    return false;
}

static bool has_changed_any(const struct trial *trial)
{
    return memchr(trial->is_applied, true, sizeof(trial->is_applied)) != NULL;
}

static bool has_symptom(const struct km_hsm_failure *failure, const struct km_hsm_failure *symptom)
{
    /* A NetHSM reports a kind of key that it lacks as a fault. But a fault may pass, so it must not
     * lead to a setting that weakens the protection. */
    if (failure->kind == KM_HSM_FAULT)
        return symptom->step == KM_HSM_KEY_SET && failure->step == KM_HSM_KEY_SET;
    if (symptom->attribute != 0)
        return failure->attribute == symptom->attribute &&
               failure->is_missing == symptom->is_missing;
    if (symptom->mechanism != 0)
        return failure->mechanism == symptom->mechanism;
    if (symptom->step == KM_HSM_KEY_SET && failure->step == KM_HSM_KEY_SET_TEST)
        return true;
    return failure->step == symptom->step;
}

/* Applies the next setting that may help against `failure`. Returns it, or NULL if none is left. */
static const struct alternative *change_setting(struct check *check, enum mode mode,
                                                const struct km_hsm_failure *failure)
{
    struct trial *trial = &check->trials[mode];

    for (size_t i = 0; i < N_ALTERNATIVES; i++) {
        const struct alternative *setting = &alternatives[i];
        struct km_hsm_conf conf = settings_for(check, mode);

        if (trial->was_tried[i] || !has_symptom(failure, &setting->symptom))
            continue;

        trial->was_tried[i] = true;
        if (!apply(setting, &conf.quirks) ||
            (mode == WRAP && !km_conf_hsm_suits_mode(&conf.quirks)))
            continue;

        /* The new setting replaces any other value for its name. */
        for (size_t j = 0; j < N_ALTERNATIVES; j++)
            if (!strcmp(setting->name, alternatives[j].name))
                trial->is_applied[j] = j == i;
        return setting;
    }

    return NULL;
}

/* Prints the given settings in `mode`, with the changes of `trial`, which may be NULL. */
static void print_settings(const struct check *check, enum mode mode, const struct trial *trial)
{
    km_hsm_check_print_text("    preset = %s\n    mode = %s\n", check->given->preset,
                            mode_names[mode]);
    if (mode != given_mode(check))
        km_result_append("changed_settings", "name=%s value=%s", "mode", mode_names[mode]);

    for (char *const *quirk = check->given->quirks; *quirk; quirk++) {
        size_t len = strcspn(*quirk, "=");

        if (strncmp(*quirk, "mode=", strlen("mode=")) != 0 && !has_changed(trial, *quirk))
            km_hsm_check_print_text("    %.*s = %s\n", (int)len, *quirk, *quirk + len + 1);
    }

    for (size_t i = 0; trial && i < N_ALTERNATIVES; i++) {
        if (!trial->is_applied[i])
            continue;

        km_hsm_check_print_text("    %s = %s\n", alternatives[i].name, alternatives[i].value);
        km_result_append("changed_settings", "name=%s value=%s", alternatives[i].name,
                         alternatives[i].value);
    }
}

/* --- the steps --- */

/* Prints the row of a required step. Returns true if the check can continue. */
static bool report(const char *name, enum km_err err, const char *text, struct km_error *error)
{
    if (err)
        km_hsm_check_print_cause("FAILED", name, error);
    else
        km_hsm_check_print("ok", name, text);
    return !err && !is_interrupted;
}

/* The reason of such a failure names tokens and paths, so the report gets only its kind. */
static bool report_without_names(const char *name, enum km_err err)
{
    const char *text = km_err_text(err);

    if (err == KM_ERR_CONF)
        text = "the library or the PIN's file cannot be used";
    else if (err == KM_ERR_NOT_FOUND)
        text = "the library lists no token with this name, or several";
    else if (err == KM_ERR_DENIED)
        text = "the HSM rejects the PIN, or has locked it";
    else if (err == KM_ERR_IO)
        text = "the library or the HSM reports an error";

    km_hsm_check_print("FAILED", name, text);
    return false;
}

/* No other step runs unless both PINs are right, so no step repeats a wrong one. */
static bool log_in(struct check *check, struct km_error *error)
{
    const struct km_hsm_conf *conf = &check->conf;
    CK_TOKEN_INFO token;
    char text[128];

    enum km_err err = km_hsm_test_login(conf, CKU_USER, conf->pin, &token, error);
    if (err)
        return report_without_names("login", err);

    if (check->so_pin && conf->quirks.has_trusted)
        err = km_hsm_test_login(conf, CKU_SO, check->so_pin, &token, error);
    if (err) {
        km_error_advise(error, "correct --so-pin-file, or set trusted = no in [hsm]");
        return report_without_names("login of the SO", err);
    }

    snprintf(text, sizeof(text), "%.32s %.16s (firmware %u.%u)", token.manufacturerID, token.model,
             token.firmwareVersion.major, token.firmwareVersion.minor);
    km_hsm_check_print("ok", "login", text);
    return true;
}

/* Leaves `error` unchanged on success. */
static bool clean_up(const struct check *check, const char *what, struct km_error *error)
{
    struct km_error cause = {0};
    char text[80];
    unsigned n;

    enum km_err err = km_hsm_remove_scratch(&check->conf, &n, &cause);
    if (err) {
        km_error_set(error,
                     "%s" KM_REMEDY
                     "repeat the command to remove the objects labeled \"keymoot %s...\"",
                     KM_ERROR_TEXT(&cause), check->cluster);
        return report_without_names("cleanup", err);
    }

    snprintf(text, sizeof(text), "removed %u %s", n, what);
    if (n > 0)
        km_hsm_check_print("ok", "cleanup", text);
    return true;
}

static bool run_with_key_set(const struct check *check, struct km_hsm_conf conf,
                             struct km_error *error)
{
    struct km_hsm_conf sponsor = conf;
    unsigned n;

    if (conf.quirks.mode == KM_HSM_NATIVE)
        return report("hsm init", km_hsm_init(&conf, &n, error), "native mode", error) &&
               km_hsm_check_keys(&conf, check->so_pin, error);

    sponsor.cluster = check->sponsor;
    if (!report("hsm init", km_hsm_init(&sponsor, &n, error), "wrap mode", error))
        return false;

    /* Without the SO, that set can never be wrapped. Continue with one that can. */
    enum km_err err = KM_OK;
    if (conf.quirks.has_trusted && !check->so_pin) {
        km_hsm_check_print("skipped", "trusted keys", "needs --so-pin-file");
        conf.quirks.has_trusted = sponsor.quirks.has_trusted = false;
        err = km_hsm_remove_scratch(&sponsor, &n, error);
        if (err == KM_OK)
            err = km_hsm_init(&sponsor, &n, error);
    }

    if (err == KM_OK)
        err = km_hsm_transfer_scratch(&sponsor, &conf, check->so_pin, error);
    return report("hsm sponsor, join", err, "within this token", error) &&
           km_hsm_check_keys(&conf, check->so_pin, error);
}

static enum km_err test_storage_key(const struct km_hsm_conf *conf, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret plain = KM_SECRET_EMPTY;
    KM_CLEANUP(km_secret_free) struct km_secret encrypted = KM_SECRET_EMPTY;
    KM_CLEANUP(km_secret_free) struct km_secret decrypted = KM_SECRET_EMPTY;

    km_error_set(error, KM_SECRET_NO_MEMORY);
    KM_TRY(km_secret_new(&plain, KM_STORAGE_KEY_LEN));
    KM_TRY(km_secret_new(&encrypted, KM_STORAGE_ENCRYPTED_MAX));
    KM_TRY(km_secret_new(&decrypted, KM_STORAGE_ENCRYPTED_MAX));

    KM_TRY(km_hsm_crypt_storage_key(conf, false /* decrypts */, &plain, &encrypted, error));
    KM_TRY(km_hsm_crypt_storage_key(conf, true /* decrypts */, &encrypted, &decrypted, error));
    if (!km_secret_equal(&plain, &decrypted))
        return km_fail(error, KM_ERR_CRYPTO, "CKM_RSA_PKCS_OAEP gave a wrong result");
    return KM_OK;
}

static bool run_for_master_key(const struct km_hsm_conf *conf, struct km_error *error)
{
    if (report("master-key protect", test_storage_key(conf, error), "RSA-OAEP", error))
        return true;

    /* A wrong hash can show in any call, or as a wrong result. */
    error->hsm = (struct km_hsm_failure){.mechanism = CKM_RSA_PKCS_OAEP};
    return false;
}

static bool run_steps(const struct check *check, enum mode mode, struct km_error *error)
{
    const struct km_hsm_conf conf = settings_for(check, mode);

    if (mode == MASTER_KEY)
        return run_for_master_key(&conf, error);
    if (!run_with_key_set(check, conf, error))
        return false;

    /* Every mode also encrypts the master key, if the HSM can. */
    return !check->trials[MASTER_KEY].works ||
           conf.quirks.oaep_hash == settings_for(check, MASTER_KEY).quirks.oaep_hash ||
           run_for_master_key(&conf, error);
}

/* Returns false and sets `error` if the check cannot continue. */
static bool try_mode(struct check *check, enum mode mode, struct km_error *error)
{
    struct trial *trial = &check->trials[mode];

    km_hsm_check_print_heading(mode_names[mode], "Trying mode = ");
    if (check->trials[MASTER_KEY].works)
        memcpy(trial->is_applied, check->trials[MASTER_KEY].is_applied, sizeof(trial->is_applied));

    struct km_hsm_conf conf = settings_for(check, mode);
    if (mode == WRAP && !km_conf_hsm_suits_mode(&conf.quirks))
        change_setting(check, mode, &(struct km_hsm_failure){.step = KM_HSM_KEY_SET});

    for (bool was_repeated = false;;) {
        struct km_error failure = {0};

        trial->works = run_steps(check, mode, &failure);
        if (!clean_up(check, "of the check's own objects", error))
            return false;
        if (is_interrupted) {
            km_hsm_check_print_text("\nThe check was interrupted.\n");
            km_error_set_constant(error, "interrupted" KM_REMEDY "the test objects were removed");
            return false;
        }

        /* A failure that names no attribute may pass, and must then not change the settings. */
        if (!trial->works && !was_repeated && failure.hsm.step == KM_HSM_KEY_SET &&
            failure.hsm.attribute == 0) {
            was_repeated = true;
            km_hsm_check_print_text("\nTrying once more\n");
            continue;
        }

        const struct alternative *next =
            trial->works ? NULL : change_setting(check, mode, &failure.hsm);
        if (!next)
            return true;
        km_hsm_check_print_text("\nTrying again with %s = %s\n", next->name, next->value);
    }
}

/* --- the verdict --- */

/* Native keys are safe only if the vendor copies them. Such an HSM is left in wrap mode if that was
 * chosen, because a Luna can either clone or wrap. Returns N_MODES if no mode works. */
static enum mode best_mode(const struct check *check)
{
    bool replicates = check->trials[NATIVE].works && check->conf.quirks.replicates;

    if (check->trials[WRAP].works && (!replicates || given_mode(check) == WRAP))
        return WRAP;
    if (replicates)
        return NATIVE;
    if (check->trials[MASTER_KEY].works)
        return MASTER_KEY;
    return check->trials[NATIVE].works ? NATIVE : N_MODES;
}

static void print_mode(const struct check *check, enum mode mode)
{
    const struct trial *trial = &check->trials[mode];
    char text[256] = "";
    size_t len = 0;

    for (size_t i = 0; i < N_ALTERNATIVES; i++)
        if (trial->is_applied[i])
            len += (size_t)snprintf(text + len, sizeof(text) - len, "%s %s = %s",
                                    len > 0 ? "," : "with", alternatives[i].name,
                                    alternatives[i].value);

    snprintf(text + len, sizeof(text) - len, "%s%s", len > 0 ? "" : "with no other change",
             mode == NATIVE ? "; copying keys to other HSMs was not tested" : "");
    km_hsm_check_print(trial->works ? "ok" : "no", mode_names[mode],
                       trial->works ? text : "see its rows marked \"FAILED\"");
}

static void print_caveats(const struct check *check, enum mode best)
{
    if (best != given_mode(check) && given_mode(check) != MASTER_KEY)
        km_hsm_check_print_text("A cluster that has keys in its HSMs must keep its mode.\n");
    if (best == MASTER_KEY && check->trials[NATIVE].works)
        km_hsm_check_print_text("If the vendor copies keys among your HSMs, set replicates = yes, "
                                "and use\nnative mode.\n");
    if (best == WRAP && settings_for(check, WRAP).quirks.has_trusted && !check->so_pin)
        km_hsm_check_print_text(
            "Trusted keys were not tested, and hsm sponsor and hsm rotate need them. Before\n"
            "hsm init, repeat the check with --so-pin-file, or set trusted = no.\n");
    if (!check->trials[MASTER_KEY].works)
        km_hsm_check_print_text("This HSM cannot encrypt the master key, so give cluster create "
                                "and cluster join\nanother --protection.\n");
}

static void print_recommendation(const struct check *check, enum mode best)
{
    km_hsm_check_print_text("\nkeymoot works with this HSM, except for the rows marked \"no\".\n");
    print_caveats(check, best);

    if (check->unit_lines) {
        km_hsm_check_print_text("\nAdd with `systemctl edit keymootd`:\n");
        for (const char *line = check->unit_lines; *line; line = strchr(line, '\n') + 1)
            km_hsm_check_print_text("    %.*s\n", (int)strcspn(line, "\n"), line);
    }

    km_hsm_check_print_text("\nRecommended settings. Use in [hsm]:\n");
    print_settings(check, best, &check->trials[best]);
    km_result_set("recommended_mode=%s", mode_names[best]);
}

/* Returns true if the given settings work. */
static bool conclude(const struct check *check, struct km_error *error)
{
    const struct trial *given = &check->trials[given_mode(check)];
    enum mode best = best_mode(check);

    km_hsm_check_print_heading(NULL, "Modes:");
    for (enum mode mode = 0; mode < N_MODES; mode++)
        print_mode(check, mode);

    if (best == N_MODES) {
        km_error_set(error, "no mode works" KM_REMEDY
                            "to rule out keymootd.service, add --unit none; otherwise attach the "
                            "file from --out to a bug report");
        return false;
    }

    print_recommendation(check, best);
    km_error_set(error, "the given settings do not work" KM_REMEDY "use those above");
    return given->works && !has_changed_any(given) && !check->unit_lines;
}

/* The name depends only on the host. A check thus finds the objects of a killed one, but not those
 * of a check that another machine is running on the same token. */
static void name_clusters(struct check *check)
{
    char host[256] = "";
    uint8_t hash[KM_SHA256_LEN] = {0};

    if (gethostname(host, sizeof(host) - 1) == 0)
        km_sha256(host, strlen(host), hash);
    snprintf(check->cluster, sizeof(check->cluster), KM_HSM_SCRATCH "%02x%02x%02x", hash[0],
             hash[1], hash[2]);
    snprintf(check->sponsor, sizeof(check->sponsor), "%.20ss", check->cluster);
    check->conf.cluster = check->cluster;
}

bool km_hsm_check_run(const struct km_server_conf *conf, const char *so_pin, const char *unit,
                      struct km_error *error)
{
    struct check check = {.given = &conf->hsm, .conf = conf->hsm.conf, .so_pin = so_pin};

    name_clusters(&check);
    km_hsm_check_print_title();
    km_hsm_check_print_heading(NULL, "Given settings:");
    print_settings(&check, given_mode(&check), NULL /* trial */);
    km_hsm_check_print_text("\n");

    if (!km_hsm_check_confine(conf, &check.conf, unit, &check.unit_lines, error) ||
        !log_in(&check, error) || !clean_up(&check, "left by an interrupted check", error))
        return false;

    catch_signals();
    for (enum mode mode = 0; mode < N_MODES; mode++)
        if (!try_mode(&check, mode, error))
            return false;
    return conclude(&check, error);
}
