/* Stands in front of the multi-buffer library REAL. Logs each batch, and injects one fault. */
#include <dlfcn.h>
#include <stdint.h>
#include <stdio.h>
#include <unistd.h>

typedef void *Lanes[8];

static void *real;
static _Atomic int rsa_calls;

__attribute__((constructor)) static void load(void) { real = dlopen(REAL, RTLD_NOW); }

#define FORWARD(name) ((__typeof__(name) *)dlsym(real, #name))

static void report(int bits, Lanes inputs) {
    int count = 0;
    while (count < 8 && inputs[count]) count++;
    char line[32];
    (void)!write(2, line, snprintf(line, sizeof line, "batch %d %d\n", bits, count));
}

uint32_t mbx_nistp384_ecdsa_sign_mb8(Lanes r, Lanes s, Lanes digests, Lanes nonces, Lanes keys,
                                     void *work) {
#ifdef CRASH
    __builtin_trap();
#endif
#ifdef HANG
    pause();
#endif
    report(384, digests);
    uint32_t status = FORWARD(mbx_nistp384_ecdsa_sign_mb8)(r, s, digests, nonces, keys, work);
#ifdef WRONG_DIGIT
    /* Like one damaged point of the library's table. */
    for (int lane = 0; lane < 8 && nonces[lane]; lane++)
        if (((uint8_t *)nonces[lane])[20] % 16 == WRONG_DIGIT) *(uint8_t *)r[lane] ^= 1;
#endif
#ifdef WRONG_ECDSA
    *(uint8_t *)s[7] ^= 1;
#endif
    return status;
}

void *mbx_RSA_private_crt_Method(int bits) { return FORWARD(mbx_RSA_private_crt_Method)(bits); }

int mbx_RSA_Method_BufSize(void *method) { return FORWARD(mbx_RSA_Method_BufSize)(method); }

uint32_t mbx_rsa_private_crt_mb8(Lanes in, Lanes out, Lanes p, Lanes q, Lanes dp, Lanes dq,
                                 Lanes q_inv, int bits, void *method, void *work) {
    report(bits, in);
    uint32_t status =
        FORWARD(mbx_rsa_private_crt_mb8)(in, out, p, q, dp, dq, q_inv, bits, method, work);
#ifdef WRONG_RSA_AFTER
    if (++rsa_calls > WRONG_RSA_AFTER) ((uint8_t *)out[1])[100] ^= 1;
#endif
    return status;
}
