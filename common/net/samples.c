/* SPDX-License-Identifier: Apache-2.0
 *
 * Collects metrics in an arena, and prints them in Prometheus's text format. A failed allocation
 * only sets a flag, so that the code that reports metrics needs no checks.
 */
#include "common/net/samples.h"

#include <string.h>

void km_samples_init(struct km_samples *samples, struct km_arena *arena)
{
    *samples = (struct km_samples){.arena = arena, .reply = KMW__METRICS_REPLY__INIT};
}

static void *allocate(struct km_samples *samples, size_t n, size_t size)
{
    void *memory = km_arena_array(samples->arena, n, size);

    samples->has_failed |= !memory;
    return memory;
}

static char *concatenate(struct km_samples *samples, const char *first, const char *second)
{
    size_t size = strlen(first) + strlen(second) + 1;
    char *text = allocate(samples, size, 1);

    if (text)
        snprintf(text, size, "%s%s", first, second);
    return text;
}

/* Returns an array with the `n` pointers of `array` and room for one more. It doubles whenever `n`
 * is a power of two. */
static void *make_room(struct km_samples *samples, void *array, size_t n)
{
    if ((n & (n - 1)) != 0)
        return array;

    void *larger = allocate(samples, n == 0 ? 1 : 2 * n, sizeof(void *));
    if (larger && n > 0)
        memcpy(larger, array, n * sizeof(void *));
    return larger;
}

void km_samples_begin(struct km_samples *samples, const char *name, const char *type,
                      const char *help)
{
    Kmw__MetricsReply *reply = &samples->reply;
    Kmw__MetricFamily *family = allocate(samples, 1, sizeof(*family));

    if (samples->has_failed)
        return;

    kmw__metric_family__init(family);
    family->name = concatenate(samples, "keymoot_", name);
    family->type = (char *)type;
    family->help = (char *)help;

    reply->families = make_room(samples, reply->families, reply->n_families);
    if (reply->families)
        reply->families[reply->n_families++] = family;
}

static void set_labels(struct km_samples *samples, Kmw__MetricSample *sample,
                       const char *const *labels)
{
    size_t n = 0;

    while (labels[2 * n])
        n++;

    Kmw__MetricLabel *storage = allocate(samples, n, sizeof(*storage));
    sample->labels = allocate(samples, n, sizeof(*sample->labels));
    if (samples->has_failed)
        return;

    for (size_t i = 0; i < n; i++) {
        kmw__metric_label__init(&storage[i]);
        storage[i].name = (char *)labels[2 * i];
        storage[i].value = concatenate(samples, labels[2 * i + 1], "");
        sample->labels[sample->n_labels++] = &storage[i];
    }
}

void km_samples_add_part(struct km_samples *samples, const char *suffix, const char *const *labels,
                         double value)
{
    Kmw__MetricSample *sample = allocate(samples, 1, sizeof(*sample));

    if (samples->has_failed)
        return;

    Kmw__MetricFamily *family = samples->reply.families[samples->reply.n_families - 1];

    kmw__metric_sample__init(sample);
    sample->name = suffix[0] == '\0' ? family->name : concatenate(samples, family->name, suffix);
    sample->value = value;
    if (labels)
        set_labels(samples, sample, labels);

    family->samples = make_room(samples, family->samples, family->n_samples);
    if (family->samples)
        family->samples[family->n_samples++] = sample;
}

void km_samples_add(struct km_samples *samples, const char *const *labels, double value)
{
    km_samples_add_part(samples, "", labels, value);
}

void km_samples_gauge(struct km_samples *samples, const char *name, const char *help, double value)
{
    km_samples_begin(samples, name, "gauge", help);
    km_samples_add(samples, NULL, value);
}

void km_samples_counter(struct km_samples *samples, const char *name, const char *help,
                        double value)
{
    km_samples_begin(samples, name, "counter", help);
    km_samples_add(samples, NULL, value);
}

/* --- the text format --- */

/* A printable value contains no newline, the third character that would need an escape. */
static void print_label(const Kmw__MetricLabel *label, FILE *out)
{
    fprintf(out, "%s=\"", label->name);

    for (const char *c = label->value; *c != '\0'; c++) {
        if (*c == '"' || *c == '\\')
            fputc('\\', out);
        fputc(*c, out);
    }

    fputc('"', out);
}

static void print_sample(const Kmw__MetricSample *sample, FILE *out)
{
    fputs(sample->name, out);

    for (size_t i = 0; i < sample->n_labels; i++) {
        fputc(i == 0 ? '{' : ',', out);
        print_label(sample->labels[i], out);
    }

    fprintf(out, "%s %.15g\n", sample->n_labels > 0 ? "}" : "", sample->value);
}

void km_samples_print(const Kmw__MetricsReply *reply, FILE *out)
{
    for (size_t i = 0; i < reply->n_families; i++) {
        const Kmw__MetricFamily *family = reply->families[i];

        fprintf(out, "# HELP %s %s\n", family->name, family->help);
        fprintf(out, "# TYPE %s %s\n", family->name, family->type);
        for (size_t j = 0; j < family->n_samples; j++)
            print_sample(family->samples[j], out);
    }
}
