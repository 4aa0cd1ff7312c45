/* Verifies signatures with the system's OpenSSL, and prints their number. Each record on standard
 * input has four fields, each after its 16-bit length: public key, TLS scheme, message, signature.
 */
#include <openssl/evp.h>
#include <openssl/rsa.h>
#include <openssl/x509.h>
#include <string.h>

struct field { size_t len; unsigned char bytes[1024]; };

static int read_field(struct field *field) {
    int high = getchar();
    if (high == EOF) return 0;
    field->len = high << 8 | getchar();
    return field->len <= sizeof field->bytes && fread(field->bytes, field->len, 1, stdin) == 1;
}

int main(void) {
    static struct field spki, scheme, message, signature, known[64];
    static EVP_PKEY *keys[64];
    long count = 0;
    while (read_field(&spki)) {
        if (!read_field(&scheme) || !read_field(&message) || !read_field(&signature)) return 1;
        int slot = 0;
        while (keys[slot] && memcmp(known[slot].bytes, spki.bytes, spki.len)) slot++;
        if (!keys[slot]) {
            const unsigned char *der = spki.bytes;
            keys[slot] = d2i_PUBKEY(NULL, &der, spki.len);
            known[slot] = spki;
        }
        int is_pss = scheme.bytes[0] == 8;
        int hash = scheme.bytes[is_pss];
        const EVP_MD *md = hash == 4 ? EVP_sha256() : hash == 5 ? EVP_sha384() : EVP_sha512();
        EVP_MD_CTX *context = EVP_MD_CTX_new();
        EVP_PKEY_CTX *options;
        if (EVP_DigestVerifyInit(context, &options, md, NULL, keys[slot]) != 1) return 1;
        if (is_pss) {
            EVP_PKEY_CTX_set_rsa_padding(options, RSA_PKCS1_PSS_PADDING);
            EVP_PKEY_CTX_set_rsa_pss_saltlen(options, RSA_PSS_SALTLEN_DIGEST);
        }
        if (EVP_DigestVerify(context, signature.bytes, signature.len, message.bytes, message.len)
            != 1) return 1;
        EVP_MD_CTX_free(context);
        count++;
    }
    printf("%ld\n", count);
    return 0;
}
