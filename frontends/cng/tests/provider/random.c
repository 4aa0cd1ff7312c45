/* bcryptprimitives.dll for Wine before 8.13, which lacks it. Rust's standard library imports this
 * one function. Windows has its own. */
#include <windows.h>

#include <bcrypt.h>

__declspec(dllexport) BOOL WINAPI ProcessPrng(BYTE *bytes, SIZE_T length) {
    return !BCryptGenRandom(NULL, bytes, length, BCRYPT_USE_SYSTEM_PREFERRED_RNG);
}
