/* The loops that fused.py describes. Each reads and writes long vectors once.

   Numbers are rounded as by torch: a product is fused with a sum where torch does so (fmaf), and nowhere else
   (-ffp-contract=off). Only the sign of a zero may differ. GCC vectorizes all loops over single elements. */

#include <float.h>
#include <math.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#define BLOCK 1024 /* elements that are processed at a time where intermediate results have to stay in the cache */
#define WORDS (BLOCK / 8)

/* For loops that are limited by arithmetic, not by memory: a second version, which is loaded where it can run. */
#if __GNUC__ >= 12 && defined(__GLIBC__)
#define ALSO_AVX512 __attribute__((target_clones("arch=x86-64-v4", "default")))
#else
#define ALSO_AVX512
#endif

/* As torch.maximum and torch.minimum, unless `a` alone is nan. */
static inline float larger(float a, float b) { return a > b ? a : b; }
static inline float smaller(float a, float b) { return a < b ? a : b; }

/* What decays while a gradient is 0 becomes subnormal, and some processors are then ten times as slow to multiply
   or divide it. As a double, it is normal; the product is exact, and so rounded to the same float. */
static inline float decayed(float a, double decay) { return a * decay; }

/* If the compiler knew that a decay is a float, it would multiply floats after all. */
static inline double widened(volatile double decay) { return decay; }

/* `a` or 0, in a way that the compiler does not move behind the arithmetic. */
static inline float only_if(int wanted, float a)
{
    union { float value; int32_t bits; } both = {a};
    both.bits &= -wanted;
    return both.value;
}

static inline size_t part(size_t n, size_t start) { return n - start < BLOCK ? n - start : BLOCK; }

/* A worker of mode easgd and the centre move towards each other, each as by torch.lerp; see algos/easgd.py. */
void elastic(size_t n, float *x, float *centre, float alpha)
{
    int near = alpha < 0.5f;
    float share = near ? alpha : alpha - 1;
#pragma GCC ivdep
    for (size_t i = 0; i < n; i++) {
        float own = x[i], w = centre[i];
        centre[i] = fmaf(share, own - w, near ? w : own);
        x[i] = fmaf(share, w - own, near ? own : w);
    }
}

/* A worker of mode gem receives the centre weights, and adds its update to them if it `moves` them; see algos/gem.py. */
ALSO_AVX512
void gem(size_t n, float *x, float *update, float *momentum, float *stale, float *centre, float rate, float decay,
         float kappa, float clip, int adds, int moves)
{
    double wide = widened(decay);
#pragma GCC ivdep
    for (size_t i = 0; i < n; i++) {
        float pulled = centre[i], u = update[i] * -rate;
        int rests = (u == 0) & (fabsf(momentum[i]) < FLT_MIN); /* then u stays 0, whatever m is */
        float m = fmaf(only_if(!rests, momentum[i]), decay, u);
        float lowest = smaller(0, fmaf(fabsf(m), -kappa, fabsf(stale[i] - pulled)));
        u = smaller(larger(u * clip, lowest), -lowest); /* if u is nan, so is `lowest` */
        momentum[i] = rests ? decayed(momentum[i], wide) : m;
        if (moves)
            centre[i] = pulled + u;
        else
            update[i] = u;
        stale[i] = pulled;
        x[i] = pulled + (adds ? u : 0);
    }
}

/* The linear levels of a finite gradient; see algos/vote.py. */
ALSO_AVX512
void bin(size_t n, int8_t *levels, const float *gradient, float *upper, float *lower, float decay_max, float decay_min,
         float most)
{
    double wide_max = widened(decay_max), wide_min = widened(decay_min);
#pragma GCC ivdep
    for (size_t i = 0; i < n; i++) {
        float g = gradient[i];
        float u = larger(decayed(upper[i], wide_max), g), l = smaller(decayed(lower[i], wide_min), g);
        float level = ceilf(fabsf(g) / only_if(g != 0, g > 0 ? u : -l) * most);
        upper[i] = u;
        lower[i] = l;
        levels[i] = (int)(g == 0 ? 0 : copysignf(level, g));
    }
}

/* Inlined, GCC would not vectorize this loop. */
static __attribute__((noinline)) void add(size_t n, int16_t *restrict sum, const int8_t *restrict vote)
{
    for (size_t i = 0; i < n; i++)
        sum[i] += vote[i];
}

/* The quotient of a sum of votes, rounded away from 0. For up to 22 voters, a multiplication finds it exactly. */
#define FEW 22
static void divide(size_t n, int8_t *out, const int16_t *sum, float voters)
{
    uint16_t add = voters - 1, inverse = 65535 / (int)voters + 1;
    if (voters > 1 && voters <= FEW)
        for (size_t i = 0; i < n; i++) {
            int16_t negative = sum[i] >> 15, size = (sum[i] ^ negative) - negative;
            int16_t quotient = (uint32_t)(uint16_t)(size + add) * inverse >> 16;
            out[i] = (quotient ^ negative) - negative;
        }
    else
        for (size_t i = 0; i < n; i++)
            out[i] = (int)copysignf(ceilf(fabsf((float)sum[i]) / voters), (float)sum[i]);
}

/* The mean of integer votes, rounded away from 0; see algos/voting.py. Their sum must fit into 16 bits. */
void mean(size_t n, int8_t *out, const int8_t *const *votes, size_t count, float voters)
{
    for (size_t start = 0; start < n; start += BLOCK) {
        size_t size = part(n, start);
        int16_t sum[BLOCK] = {0};
        for (size_t vote = 0; vote < count; vote++)
            add(size, sum, votes[vote] + start);
        divide(size, out + start, sum, voters);
    }
}

/* A step of plain SGD with a gradient of small integers. */
void descend(size_t n, float *x, const int8_t *gradient, float rate)
{
    for (size_t i = 0; i < n; i++)
        x[i] = fmaf(-gradient[i], rate, x[i]);
}

/* The mean of vectors, weighted; see ops.py. `out` and `copy` may be among the vectors. */
void average(size_t n, float *out, float *copy, const float *const *vectors, const float *weights, size_t count,
             float total)
{
    for (size_t start = 0; start < n; start += BLOCK) {
        size_t size = part(n, start);
        float sum[BLOCK];
        for (size_t i = 0; i < size; i++)
            sum[i] = vectors[0][start + i] * weights[0];
        for (size_t vector = 1; vector < count; vector++)
            for (size_t i = 0; i < size; i++)
                sum[i] += vectors[vector][start + i] * weights[vector];
        for (size_t i = 0; i < size; i++)
            sum[i] /= total;
        memcpy(out + start, sum, size * sizeof *sum);
        if (copy != out)
            memcpy(copy + start, sum, size * sizeof *sum);
    }
}

/* Levels from -most to most, without 0 unless there are `zeros`, packed as compress/packing.py and levels.py say.

   8 codes, one in each byte of a word, are joined at its lower end in three steps. Each moves every other group of bits
   next to the one below. */

struct step { uint64_t lower, upper; int shift; };

static void plan(struct step steps[3], int bits)
{
    for (int number = 0; number < 3; number++) {
        int half = 8 << number, held = bits << number;
        uint64_t mask = 0;
        for (int lane = 0; lane < 64; lane += 2 * half)
            mask |= (((uint64_t)1 << held) - 1) << lane;
        steps[number] = (struct step){mask, mask << half, half - held};
    }
}

static size_t packed(size_t count, int bits) { return (count * bits + 7) / 8; }

void pack(size_t n, const int8_t *levels, uint8_t *memory, int bits, int most, int zeros)
{
    struct step steps[3];
    int8_t highest = most, gap = !zeros;
    plan(steps, bits);
    for (size_t start = 0; start < n; start += BLOCK) {
        size_t size = part(n, start);
        uint64_t words[WORDS] = {0};
        uint8_t *codes = (uint8_t *)words, joined[BLOCK + 8];
        for (size_t i = 0; i < size; i++) {
            int8_t level = levels[start + i];
            codes[i] = level + highest - (level > 0 ? gap : 0);
        }
        for (struct step *step = steps; step < steps + 3; step++)
            for (size_t i = 0; i < WORDS; i++)
                words[i] = (words[i] & step->lower) | (words[i] & step->upper) >> step->shift;
        for (size_t i = 0; i < WORDS; i++)
            memcpy(joined + i * bits, words + i, 8);
        memcpy(memory + packed(start, bits), joined, packed(size, bits));
    }
}

/* The levels of a block, whose packed codes take `nbytes`. */
static void split(int8_t levels[BLOCK], const uint8_t *memory, size_t nbytes, int bits, int most, int zeros)
{
    struct step steps[3];
    uint64_t words[WORDS];
    uint8_t joined[BLOCK + 8] = {0};
    int8_t lowest = -most, gap = !zeros;
    plan(steps, bits);
    memcpy(joined, memory, nbytes);
    for (size_t i = 0; i < WORDS; i++)
        memcpy(words + i, joined + i * bits, 8);
    for (struct step *step = steps + 2; step >= steps; step--)
        for (size_t i = 0; i < WORDS; i++)
            words[i] = (words[i] & step->lower) | (words[i] << step->shift & step->upper);
    memcpy(levels, words, BLOCK);
    for (size_t i = 0; i < BLOCK; i++) {
        int8_t level = levels[i] + lowest;
        levels[i] = level + (level >= 0 ? gap : 0);
    }
}

#define UNPACK(name, type)                                                                      \
    void name(size_t n, type *levels, const uint8_t *memory, int bits, int most, int zeros)     \
    {                                                                                           \
        int8_t found[BLOCK];                                                                    \
        for (size_t start = 0; start < n; start += BLOCK) {                                     \
            size_t size = part(n, start);                                                       \
            split(found, memory + packed(start, bits), packed(size, bits), bits, most, zeros);  \
            for (size_t i = 0; i < size; i++)                                                   \
                levels[start + i] = found[i];                                                   \
        }                                                                                       \
    }

UNPACK(unpack, float)
UNPACK(unpack_small, int8_t)
