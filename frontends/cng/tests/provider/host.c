/* A Windows program that loads the provider as ncrypt.dll does: LoadLibrary,
 * GetKeyStorageInterface, then the table. Wine's own ncrypt.dll loads no provider.
 *
 * It reads one command from each line, and answers with a line: the status, and then results.
 * The structures are MinGW's, so they cross-check the provider's layouts.
 */
#include <windows.h>

#include <bcrypt.h>
#include <ncrypt.h>
#include <stdio.h>
#include <wincred.h>

typedef SECURITY_STATUS STATUS;
typedef NCRYPT_HANDLE H;

/* NCRYPT_KEY_STORAGE_FUNCTION_TABLE, as far as it is used. MinGW has no header for it. */
static struct {
    USHORT major, minor;
    STATUS (WINAPI *OpenProvider)(H *, LPCWSTR, DWORD);
    STATUS (WINAPI *OpenKey)(H, H *, LPCWSTR, DWORD, DWORD);
    STATUS (WINAPI *CreatePersistedKey)(H, H *, LPCWSTR, LPCWSTR, DWORD, DWORD);
    void *GetProviderProperty, *GetKeyProperty, *SetProviderProperty;
    STATUS (WINAPI *SetKeyProperty)(H, H, LPCWSTR, BYTE *, DWORD, DWORD);
    STATUS (WINAPI *FinalizeKey)(H, H, DWORD);
    STATUS (WINAPI *DeleteKey)(H, H, DWORD);
    STATUS (WINAPI *FreeProvider)(H);
    STATUS (WINAPI *FreeKey)(H, H);
    STATUS (WINAPI *FreeBuffer)(void *);
    void *Encrypt, *Decrypt, *IsAlgSupported, *EnumAlgorithms;
    STATUS (WINAPI *EnumKeys)(H, LPCWSTR, NCryptKeyName **, void **, DWORD);
    void *ImportKey;
    STATUS (WINAPI *ExportKey)(H, H, H, LPCWSTR, void *, BYTE *, DWORD, DWORD *, DWORD);
    STATUS (WINAPI *SignHash)(H, H, void *, BYTE *, DWORD, BYTE *, DWORD, DWORD *, DWORD);
    STATUS (WINAPI *VerifySignature)(H, H, void *, BYTE *, DWORD, BYTE *, DWORD, DWORD);
} *table;

static HMODULE library;
static H provider, key;
static char results[8192];
static BYTE digest[32], signature[512], blob[1024];
static DWORD signature_length, blob_length;
static BCRYPT_PKCS1_PADDING_INFO pkcs1 = {BCRYPT_SHA256_ALGORITHM};
static BCRYPT_PSS_PADDING_INFO pss = {BCRYPT_SHA256_ALGORITHM, sizeof digest};

#define TRY(call) do { STATUS status = (call); if (status) return status; } while (0)

static void add_hex(const BYTE *bytes, DWORD length) {
    strcat(results, " ");
    for (DWORD at = 0; at < length; at++) sprintf(strchr(results, 0), "%02x", bytes[at]);
}

/* Calls a DLL function without arguments. */
static STATUS call(HMODULE in, const char *name) {
    STATUS (WINAPI *function)(void) = (void *)GetProcAddress(in, name);
    return function ? function() : HRESULT_FROM_WIN32(GetLastError());
}

static STATUS load(void) {
    library = LoadLibraryW(L"hsm_ksp.dll");
    NTSTATUS (WINAPI *get)(LPCWSTR, void *, DWORD) =
        (void *)GetProcAddress(library, "GetKeyStorageInterface");
    if (!get) return HRESULT_FROM_WIN32(GetLastError());
    TRY(get(L"hsm-proxy Key Storage Provider", &table, 0));
    sprintf(results, " %u.%u %u", table->major, table->minor, 8 * (unsigned)sizeof(void *));
    return table->OpenProvider(&provider, NULL, 0);
}

/* Stores a password as cmdkey does. */
static STATUS store_credential(WCHAR *user, WCHAR *password) {
    CREDENTIALW credential = {
        .Type = CRED_TYPE_GENERIC, .TargetName = L"hsm-ksp", .Persist = CRED_PERSIST_LOCAL_MACHINE,
        .UserName = user, .CredentialBlob = (BYTE *)password,
        .CredentialBlobSize = 2 * wcslen(password),
    };
    return CredWriteW(&credential, 0) ? 0 : HRESULT_FROM_WIN32(GetLastError());
}

static STATUS create(WCHAR *algorithm, WCHAR *name) {
    DWORD bits = 3072;
    TRY(table->CreatePersistedKey(provider, &key, algorithm, name, 0, NCRYPT_MACHINE_KEY_FLAG));
    if (!wcscmp(algorithm, BCRYPT_RSA_ALGORITHM))
        TRY(table->SetKeyProperty(provider, key, NCRYPT_LENGTH_PROPERTY, (BYTE *)&bits, 4, 0));
    return table->FinalizeKey(provider, key, 0);
}

static STATUS list(void) {
    NCryptKeyName *named;
    void *state = NULL;
    STATUS last;
    while (!(last = table->EnumKeys(provider, NULL, &named, &state, 0))) {
        sprintf(strchr(results, 0), " %ls=%ls", named->pszName, named->pszAlgid);
        TRY(table->FreeBuffer(named));
    }
    TRY(table->FreeBuffer(state));
    return last == NTE_NO_MORE_ITEMS ? 0 : last;
}

/* The results are the public key and the signature. */
static STATUS sign(BOOL is_pss) {
    void *info = is_pss ? (void *)&pss : &pkcs1;
    DWORD flags = is_pss ? BCRYPT_PAD_PSS : BCRYPT_PAD_PKCS1;
    TRY(table->ExportKey(provider, key, 0, L"PUBLICBLOB", NULL, blob, sizeof blob, &blob_length,
                         0));
    TRY(table->SignHash(provider, key, info, digest, sizeof digest, signature, sizeof signature,
                        &signature_length, flags));
    add_hex(blob, blob_length);
    add_hex(signature, signature_length);
    return table->VerifySignature(provider, key, info, digest, sizeof digest, signature,
                                  signature_length, flags);
}

/* Imports the last public key into bcrypt.dll, and verifies the last signature. */
static STATUS verify_by_bcrypt(WCHAR *algorithm) {
    BOOL is_rsa = !wcscmp(algorithm, BCRYPT_RSA_ALGORITHM);
    BCRYPT_ALG_HANDLE opened;
    BCRYPT_KEY_HANDLE public;
    TRY(BCryptOpenAlgorithmProvider(&opened, algorithm, NULL, 0));
    TRY(BCryptImportKeyPair(opened, NULL, is_rsa ? BCRYPT_RSAPUBLIC_BLOB : BCRYPT_ECCPUBLIC_BLOB,
                            &public, blob, blob_length, 0));
    return BCryptVerifySignature(public, is_rsa ? &pkcs1 : NULL, digest, sizeof digest, signature,
                                 signature_length, is_rsa ? BCRYPT_PAD_PKCS1 : 0);
}

static DWORD WINAPI sign_often(void *unused) {
    BYTE own[512];
    DWORD length;
    (void)unused;
    for (int count = 0; count < 200; count++)
        TRY(table->SignHash(provider, key, &pkcs1, digest, sizeof digest, own, sizeof own, &length,
                            BCRYPT_PAD_PKCS1));
    return 0;
}

static STATUS sign_in_threads(void) {
    HANDLE threads[8];
    DWORD ended;
    for (int at = 0; at < 8; at++) threads[at] = CreateThread(NULL, 0, sign_often, NULL, 0, NULL);
    WaitForMultipleObjects(8, threads, TRUE, INFINITE);
    for (int at = 0; at < 8; at++) TRY(GetExitCodeThread(threads[at], &ended) ? ended : 1);
    return 0;
}

static STATUS run(WCHAR *command, WCHAR *first, WCHAR *rest) {
#define IS(name) !wcscmp(command, L"" name)
    if (IS("load")) return load();
    if (IS("credential")) return store_credential(first, rest);
    if (IS("create")) return create(first, *rest ? rest : NULL);
    if (IS("open")) return table->OpenKey(provider, &key, first, 0, NCRYPT_SILENT_FLAG);
    if (IS("list")) return list();
    if (IS("sign")) return sign(!wcscmp(first, L"pss"));
    if (IS("bcrypt")) return verify_by_bcrypt(first);
    if (IS("threads")) return sign_in_threads();
    if (IS("delete")) return table->DeleteKey(provider, key, 0);
    if (IS("free")) return table->FreeKey(provider, key);
    if (IS("unload")) return table->FreeProvider(provider) || !FreeLibrary(library);
    if (IS("register")) return call(library, "DllRegisterServer");
    if (IS("unregister")) return call(library, "DllUnregisterServer");
    if (IS("panic")) return call(LoadLibraryW(L"panics.dll"), "panics");
    return E_INVALIDARG;
}

int main(void) {
    char line[512];
    memset(digest, 0x25, sizeof digest);
    while (fgets(line, sizeof line, stdin)) {
        WCHAR wide[512], command[512] = L"", first[512] = L"", rest[512] = L"";
        MultiByteToWideChar(CP_UTF8, 0, line, -1, wide, 512);
        swscanf(wide, L"%ls %ls %l[^\r\n]", command, first, rest);
        results[0] = 0;
        STATUS status = run(command, first, rest);
        printf("%08lx%s\n", status, results);
        fflush(stdout);
    }
    return 0;
}
