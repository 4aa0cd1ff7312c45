/*
 * A PKCS#11 library in front of SoftHSM that misbehaves on request, and logs its calls.
 *
 * Its files are in $HSM_TEST_TOKEN. Each call appends its name to `calls`, and reads `faults`. The
 * first line of that file is "VERSION BOOT PRESENT": sessions don't survive a change of BOOT, and
 * the token is gone while PRESENT is 0. Each further line is "FUNCTION ACTION [A [B]] [WHEN...]".
 * The function `*` stands for all of them.
 *
 * Conditions:
 *   once            for one call of all processes
 *   chance=PERCENT  for this share of the calls
 *   key=TEXT        for calls that use, generate or search a key whose label contains TEXT
 *
 * Actions for any function. A login for one key is called C_Login:key.
 *   delay MS        sleep
 *   concurrency N   admit N calls at a time to the delay, in order
 *   hold            block until the rule is removed
 *   hang, crash
 *   fail CODE       return CODE
 *   poison CODE     return CODE from this and all later calls of the process
 *   leak MIB        allocate memory
 *
 * Actions after a successful C_GenerateKeyPair, C_DestroyObject or C_SetAttributeValue:
 *   then-fail CODE, then-crash
 *
 * Actions for one function:
 *   C_GetTokenInfo sessions N       announce this limit
 *   C_GetTokenInfo flags BITS       add these flags
 *   C_GetTokenInfo serial N         report this serial number
 *   C_GetTokenInfo blank-clock      announce a clock, and leave its time blank
 *   C_GetMechanismInfo max-size N   report this maximum key size for every mechanism
 *   C_OpenSession limit N CODE      count sessions in `sessions/`, where a crash leaves them
 *   C_OpenSession read-write        refuse read-only sessions
 *   C_Login already                 log in, but return CKR_USER_ALREADY_LOGGED_IN
 *   C_Login keypad                  accept only a null PIN; announce that with `flags 0x100`
 *   C_FindObjects late MS           hide a generated key for this time
 *   C_FindObjects since-login       hide what other processes have made since this one logged in
 *   C_GetAttributeValue single      refuse to read several attributes at once
 *   C_GetAttributeValue refuse TYPE
 *   C_GetAttributeValue claim TYPE VALUE  report this value of a boolean
 *   C_GetAttributeValue bare-point  omit the OCTET STRING around CKA_EC_POINT
 *   C_GenerateKeyPair small         refuse CKA_DERIVE, and a label on the public key
 *   C_GenerateKeyPair own-id        ignore CKA_ID, and assign one of two bytes
 *   C_GenerateKeyPair capacity N    hold N objects; with one free, fail and leave the private key
 *   C_DestroyObject ignore          report success, and keep the object
 *   C_SignInit loaded N CODE        return CODE for more than N keys, until the next login
 *   C_SignInit refuse MECHANISM
 *   C_SignInit long-salt            use the longest PSS salt of RSA-2048
 *   C_SignInit other-key            use another private key
 *   C_Sign corrupt                  change one bit
 *
 * The log also has "listing" for a search without id or label, "overlap" for concurrent key
 * generations, and "inherited" if $HSM_TEST_PRIVATE is set. Queries of a length are not logged.
 */

#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <p11-kit-1/p11-kit/pkcs11.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define MAX_OBJECTS 1024
#define MAX_SESSIONS 256
#define LABEL_SIZE 256

struct faults {
    unsigned long version, boot, present;
    char text[2048];
    /* The label of the key that the call is about. */
    const char *key;
};

struct rule {
    unsigned long a, b;
};

struct objects {
    CK_OBJECT_HANDLE handles[MAX_OBJECTS];
    CK_ULONG count;
};

static CK_FUNCTION_LIST real, wrapper;
static int directory = -1, calls = -1;
static unsigned long boot;
static _Atomic CK_RV poison;
static atomic_int generating;
static atomic_ulong draws;

/* The key of each session's current operation. */
static char session_keys[MAX_SESSIONS][LABEL_SIZE];

static pthread_mutex_t objects_lock = PTHREAD_MUTEX_INITIALIZER;
static struct objects known, loaded;

static pthread_mutex_t turn_lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t turn_changed = PTHREAD_COND_INITIALIZER;
static unsigned long turns_taken, turns_done;

static void record(const char *event) {
    char line[64];
    if (write(calls, line, snprintf(line, sizeof line, "%s\n", event)) < 0) abort();
}

static void load(struct faults *faults) {
    int file = openat(directory, "faults", O_RDONLY | O_CLOEXEC);
    ssize_t length = read(file, faults->text, sizeof faults->text - 1);
    if (length <= 0) _exit(1); /* The test is over. */
    close(file);
    faults->text[length] = 0;
    sscanf(faults->text, "%lu %lu %lu", &faults->version, &faults->boot, &faults->present);
}

/* SplitMix64. */
static unsigned long draw(void) {
    unsigned long long x = ++draws * 0x9e3779b97f4a7c15;
    x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9;
    x = (x ^ x >> 27) * 0x94d049bb133111eb;
    return x ^ x >> 31;
}

/* Returns whether a rule applies. If `wanted` is not null, its first argument must equal that. */
static int find(const struct faults *faults, const char *function, const char *action,
                const unsigned long *wanted, struct rule *rule) {
    for (const char *at = faults->text; (at = strchr(at, '\n')); at++) {
        char line[LABEL_SIZE], its_function[32], its_action[32], key[LABEL_SIZE];
        int length;
        snprintf(line, sizeof line, "%.*s", (int)strcspn(at + 1, "\n"), at + 1);
        if (sscanf(line, "%31s %31s%n", its_function, its_action, &length) < 2) continue;
        if (strcmp(its_function, function) && strcmp(its_function, "*")) continue;
        if (strcmp(its_action, action)) continue;
        char *rest, *condition;
        struct rule found = {.a = strtoul(line + length, &rest, 0)};
        found.b = strtoul(rest, &rest, 0);
        if (wanted && found.a != *wanted) continue;
        if ((condition = strstr(rest, " key=")) && sscanf(condition + 5, "%255s", key) == 1 &&
            !(faults->key && strstr(faults->key, key)))
            continue;
        if ((condition = strstr(rest, " chance=")) && draw() % 100 >= strtoul(condition + 8, 0, 10))
            continue;
        if (strstr(rest, " once")) {
            /* A file, because the next process must know too. */
            snprintf(line, sizeof line, "used-%lu-%td", faults->version, at - faults->text);
            int marker = openat(directory, line, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
            if (marker < 0) continue;
            close(marker);
        }
        if (rule) *rule = found;
        return 1;
    }
    return 0;
}

static void delay(const struct faults *faults, const char *function) {
    struct rule time, limit;
    if (!find(faults, function, "delay", NULL, &time)) return;
    int is_limited = find(faults, function, "concurrency", NULL, &limit);
    if (is_limited) {
        pthread_mutex_lock(&turn_lock);
        for (unsigned long turn = turns_taken++; turn >= turns_done + limit.a;)
            pthread_cond_wait(&turn_changed, &turn_lock);
        pthread_mutex_unlock(&turn_lock);
    }
    usleep(time.a * 1000);
    if (is_limited) {
        pthread_mutex_lock(&turn_lock);
        turns_done++;
        pthread_cond_broadcast(&turn_changed);
        pthread_mutex_unlock(&turn_lock);
    }
}

/* Logs a call, and applies the actions that every function has. */
static CK_RV enter(struct faults *faults, const char *function) {
    struct rule rule;
    load(faults);
    int hangs = find(faults, function, "hang", NULL, NULL);
    record(function);
    while (hangs) pause();
    for (; find(faults, function, "hold", NULL, NULL); load(faults)) usleep(2000);
    if (find(faults, function, "crash", NULL, NULL)) raise(SIGKILL);
    if (find(faults, function, "leak", NULL, &rule)) {
        volatile char *memory = malloc(rule.a << 20);
        for (unsigned long offset = 0; offset < rule.a << 20; offset += 4096) memory[offset] = 1;
    }
    delay(faults, function);
    if (find(faults, function, "poison", NULL, &rule)) poison = rule.a;
    if (find(faults, function, "fail", NULL, &rule)) return rule.a;
    return CKR_OK;
}

/* Like `enter`, for a function that needs the device. */
static CK_RV enter_device(struct faults *faults, const char *function) {
    CK_RV code = enter(faults, function);
    if (code != CKR_OK) return code;
    if (!faults->present) return CKR_DEVICE_REMOVED;
    return faults->boot != boot ? CKR_SESSION_HANDLE_INVALID : poison;
}

/* Applies the actions that follow a call. */
static CK_RV leave(const struct faults *faults, const char *function, CK_RV code) {
    struct rule rule;
    if (code != CKR_OK) return code;
    if (find(faults, function, "then-crash", NULL, NULL)) raise(SIGKILL);
    return find(faults, function, "then-fail", NULL, &rule) ? rule.a : CKR_OK;
}

#define BEGIN(function, label)             \
    struct faults faults = {.key = label}; \
    const char *name = function;           \
    CK_RV code = enter_device(&faults, name)
#define ENTER_FOR(function, label) \
    BEGIN(function, label);        \
    if (code != CKR_OK) return code
#define ENTER(function) ENTER_FOR(function, NULL)
#define HAS(action) find(&faults, name, action, NULL, NULL)
#define SESSION_KEY session_keys[session % MAX_SESSIONS]

static CK_ATTRIBUTE_PTR attribute(CK_ATTRIBUTE_PTR template, CK_ULONG n, CK_ATTRIBUTE_TYPE type) {
    while (n--)
        if (template[n].type == type) return &template[n];
    return NULL;
}

static char *object_label(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object, char *label) {
    CK_ATTRIBUTE template = {CKA_LABEL, label, LABEL_SIZE - 1};
    CK_RV code = real.C_GetAttributeValue(session, object, &template, 1);
    label[code == CKR_OK ? template.ulValueLen : 0] = 0;
    return label;
}

static char *template_label(CK_ATTRIBUTE_PTR template, CK_ULONG count, char *label) {
    CK_ATTRIBUTE_PTR found = attribute(template, count, CKA_LABEL);
    snprintf(label, LABEL_SIZE, "%.*s", found ? (int)found->ulValueLen : 0,
             found ? (char *)found->pValue : "");
    return label;
}

static void list_objects(CK_SESSION_HANDLE session, struct objects *objects) {
    objects->count = 0;
    if (real.C_FindObjectsInit(session, NULL, 0) != CKR_OK) return;
    real.C_FindObjects(session, objects->handles, MAX_OBJECTS, &objects->count);
    real.C_FindObjectsFinal(session);
}

/* Returns whether the set has the object, after adding it if there are fewer than `limit`. */
static int admit(struct objects *set, CK_OBJECT_HANDLE object, CK_ULONG limit) {
    CK_ULONG index = 0;
    pthread_mutex_lock(&objects_lock);
    while (index < set->count && set->handles[index] != object) index++;
    if (index == set->count && index < limit) set->handles[set->count++] = object;
    int is_member = index < set->count;
    pthread_mutex_unlock(&objects_lock);
    return is_member;
}

/* Opens the file whose time says when the key with this object's id was generated. */
static int open_birth(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object, int flags) {
    CK_BYTE id[64];
    char path[8 + 2 * sizeof id] = "key-";
    CK_ATTRIBUTE template = {CKA_ID, id, sizeof id};
    if (real.C_GetAttributeValue(session, object, &template, 1) != CKR_OK) return -1;
    for (CK_ULONG i = 0; i < template.ulValueLen; i++) sprintf(path + 4 + 2 * i, "%02x", id[i]);
    return openat(directory, path, flags | O_CLOEXEC, 0600);
}

static int is_younger(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object, long milliseconds) {
    struct stat birth;
    struct timespec now;
    int file = open_birth(session, object, O_RDONLY);
    if (file < 0) return 0;
    fstat(file, &birth);
    close(file);
    clock_gettime(CLOCK_REALTIME, &now);
    long seconds = now.tv_sec - birth.st_mtim.tv_sec;
    return seconds * 1000 + (now.tv_nsec - birth.st_mtim.tv_nsec) / 1000000 < milliseconds;
}

/* Returns the number of sessions of all processes, after removing those with this prefix. */
static unsigned long count_sessions(const char *removed) {
    DIR *sessions = fdopendir(openat(directory, "sessions", O_RDONLY | O_CLOEXEC));
    unsigned long count = 0;
    for (struct dirent *entry; sessions && (entry = readdir(sessions));) {
        if (removed && strncmp(entry->d_name, removed, strlen(removed)) == 0)
            unlinkat(dirfd(sessions), entry->d_name, 0);
        else
            count += entry->d_name[0] != '.';
    }
    if (sessions) closedir(sessions);
    return count;
}

static CK_RV initialize(CK_VOID_PTR arguments) {
    struct faults faults = {0};
    if (getenv("HSM_TEST_PRIVATE")) record("inherited");
    CK_RV code = enter(&faults, "C_Initialize");
    boot = faults.boot;
    return code != CKR_OK ? code : real.C_Initialize(arguments);
}

static CK_RV finalize(CK_VOID_PTR reserved) {
    struct faults faults = {0};
    char prefix[32];
    CK_RV code = enter(&faults, "C_Finalize");
    snprintf(prefix, sizeof prefix, "%d-", getpid());
    count_sessions(prefix);
    return code != CKR_OK ? code : real.C_Finalize(reserved);
}

static CK_RV get_slot_list(CK_BBOOL with_token, CK_SLOT_ID_PTR slots, CK_ULONG_PTR count) {
    struct faults faults = {0};
    CK_RV code = enter(&faults, "C_GetSlotList");
    if (code != CKR_OK) return code;
    if (faults.present) return real.C_GetSlotList(with_token, slots, count);
    *count = 0;
    return CKR_OK;
}

static CK_RV get_token_info(CK_SLOT_ID slot, CK_TOKEN_INFO_PTR info) {
    struct rule rule;
    ENTER("C_GetTokenInfo");
    code = real.C_GetTokenInfo(slot, info);
    if (find(&faults, name, "sessions", NULL, &rule)) info->ulMaxRwSessionCount = rule.a;
    if (find(&faults, name, "flags", NULL, &rule)) info->flags |= rule.a;
    if (find(&faults, name, "serial", NULL, &rule)) {
        char serial[32];
        snprintf(serial, sizeof serial, "%-16lu", rule.a);
        memcpy(info->serialNumber, serial, sizeof info->serialNumber);
    }
    if (HAS("blank-clock")) {
        info->flags |= CKF_CLOCK_ON_TOKEN;
        memset(info->utcTime, ' ', sizeof info->utcTime);
    }
    return code;
}

static CK_RV get_mechanism_list(CK_SLOT_ID slot, CK_MECHANISM_TYPE_PTR list, CK_ULONG_PTR count) {
    ENTER("C_GetMechanismList");
    return real.C_GetMechanismList(slot, list, count);
}

static CK_RV get_mechanism_info(CK_SLOT_ID slot, CK_MECHANISM_TYPE type,
                                CK_MECHANISM_INFO_PTR info) {
    struct rule rule;
    ENTER("C_GetMechanismInfo");
    code = real.C_GetMechanismInfo(slot, type, info);
    if (find(&faults, name, "max-size", NULL, &rule)) info->ulMaxKeySize = rule.a;
    return code;
}

static CK_RV open_session(CK_SLOT_ID slot, CK_FLAGS flags, CK_VOID_PTR application,
                          CK_NOTIFY notify, CK_SESSION_HANDLE_PTR session) {
    struct rule rule;
    char path[64];
    ENTER("C_OpenSession");
    if (HAS("read-write") && !(flags & CKF_RW_SESSION)) return CKR_ARGUMENTS_BAD;
    if (find(&faults, name, "limit", NULL, &rule) && count_sessions(NULL) >= rule.a) return rule.b;
    code = real.C_OpenSession(slot, flags, application, notify, session);
    if (code != CKR_OK) return code;
    snprintf(path, sizeof path, "sessions/%d-%lu.", getpid(), *session);
    close(openat(directory, path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600));
    return CKR_OK;
}

static CK_RV close_session(CK_SESSION_HANDLE session) {
    char prefix[64];
    ENTER("C_CloseSession");
    snprintf(prefix, sizeof prefix, "%d-%lu.", getpid(), session);
    count_sessions(prefix);
    return real.C_CloseSession(session);
}

static CK_RV login(CK_SESSION_HANDLE session, CK_USER_TYPE user, CK_BYTE_PTR pin, CK_ULONG length) {
    ENTER(user == CKU_CONTEXT_SPECIFIC ? "C_Login:key" : "C_Login");
    if (HAS("keypad")) {
        if (pin) return CKR_ARGUMENTS_BAD;
        pin = (CK_BYTE_PTR)PIN;
        length = strlen(PIN);
    }
    code = real.C_Login(session, user, pin, length);
    if (code == CKR_OK && user == CKU_USER) {
        pthread_mutex_lock(&objects_lock);
        list_objects(session, &known);
        loaded.count = 0;
        pthread_mutex_unlock(&objects_lock);
    }
    return code == CKR_OK && HAS("already") ? CKR_USER_ALREADY_LOGGED_IN : code;
}

static CK_RV logout(CK_SESSION_HANDLE session) {
    ENTER("C_Logout");
    return real.C_Logout(session);
}

static CK_RV find_objects_init(CK_SESSION_HANDLE session, CK_ATTRIBUTE_PTR template, CK_ULONG n) {
    ENTER_FOR("C_FindObjectsInit", template_label(template, n, SESSION_KEY));
    if (!attribute(template, n, CKA_ID) && !attribute(template, n, CKA_LABEL)) record("listing");
    return real.C_FindObjectsInit(session, template, n);
}

static CK_RV find_objects(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE_PTR found, CK_ULONG limit,
                          CK_ULONG_PTR count) {
    struct rule late;
    ENTER_FOR("C_FindObjects", SESSION_KEY);
    int is_late = find(&faults, name, "late", NULL, &late);
    int is_stale = HAS("since-login");
    for (*count = 0; *count < limit;) {
        CK_ULONG more;
        code = real.C_FindObjects(session, &found[*count], 1, &more);
        if (code != CKR_OK || !more) break;
        if (is_late && is_younger(session, found[*count], late.a)) continue;
        if (is_stale && !admit(&known, found[*count], 0)) continue;
        ++*count;
    }
    return code;
}

static CK_RV find_objects_final(CK_SESSION_HANDLE session) {
    CK_RV result = real.C_FindObjectsFinal(session);
    ENTER_FOR("C_FindObjectsFinal", SESSION_KEY);
    return result;
}

static CK_RV destroy_object(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object) {
    char label[LABEL_SIZE];
    ENTER_FOR("C_DestroyObject", object_label(session, object, label));
    return HAS("ignore") ? CKR_OK : leave(&faults, name, real.C_DestroyObject(session, object));
}

static CK_RV set_attribute_value(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object,
                                 CK_ATTRIBUTE_PTR template, CK_ULONG count) {
    char label[LABEL_SIZE];
    ENTER_FOR("C_SetAttributeValue", object_label(session, object, label));
    return leave(&faults, name, real.C_SetAttributeValue(session, object, template, count));
}

static CK_RV get_attribute_value(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object,
                                 CK_ATTRIBUTE_PTR template, CK_ULONG count) {
    struct rule rule;
    char label[LABEL_SIZE];
    ENTER_FOR("C_GetAttributeValue", object_label(session, object, label));
    if (count > 1 && HAS("single")) return CKR_FUNCTION_FAILED;
    if (count && find(&faults, name, "refuse", &template->type, NULL)) return CKR_FUNCTION_FAILED;
    code = real.C_GetAttributeValue(session, object, template, count);
    if (code != CKR_OK || !count || !template->pValue) return code;
    CK_BYTE *value = template->pValue;
    if (find(&faults, name, "claim", &template->type, &rule)) *value = rule.b;
    if (template->type == CKA_EC_POINT && HAS("bare-point")) {
        size_t header = value[1] < 0x80 ? 2 : 3;
        memmove(value, value + header, template->ulValueLen -= header);
    }
    return CKR_OK;
}

static void assign_id(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE public,
                      CK_OBJECT_HANDLE private) {
    /* Unlike the process's own state, the length of the log never repeats. */
    unsigned short id = lseek(calls, 0, SEEK_END);
    CK_ATTRIBUTE template = {CKA_ID, &id, sizeof id};
    real.C_SetAttributeValue(session, public, &template, 1);
    real.C_SetAttributeValue(session, private, &template, 1);
}

static CK_RV generate_key_pair(CK_SESSION_HANDLE session, CK_MECHANISM_PTR mechanism,
                               CK_ATTRIBUTE_PTR public, CK_ULONG public_count,
                               CK_ATTRIBUTE_PTR private, CK_ULONG private_count,
                               CK_OBJECT_HANDLE_PTR public_key, CK_OBJECT_HANDLE_PTR private_key) {
    struct rule capacity;
    struct objects all;
    char label[LABEL_SIZE];
    long space = 2;
    if (generating++) record("overlap");
    BEGIN("C_GenerateKeyPair", template_label(private, private_count, label));
    if (HAS("small") && (attribute(private, private_count, CKA_DERIVE) ||
                         attribute(public, public_count, CKA_LABEL)))
        code = CKR_ATTRIBUTE_TYPE_INVALID;
    if (code == CKR_OK && find(&faults, name, "capacity", NULL, &capacity)) {
        list_objects(session, &all);
        space = (long)capacity.a - (long)all.count;
        if (space <= 0) code = CKR_DEVICE_MEMORY;
    }
    if (code == CKR_OK)
        code = real.C_GenerateKeyPair(session, mechanism, public, public_count, private,
                                      private_count, public_key, private_key);
    if (code == CKR_OK) {
        if (HAS("own-id")) assign_id(session, *public_key, *private_key);
        close(open_birth(session, *private_key, O_WRONLY | O_CREAT | O_TRUNC));
        admit(&known, *public_key, MAX_OBJECTS);
        admit(&known, *private_key, MAX_OBJECTS);
        if (space == 1) {
            real.C_DestroyObject(session, *public_key);
            code = CKR_DEVICE_MEMORY;
        }
    }
    generating--;
    return leave(&faults, name, code);
}

static CK_RV generate_key(CK_SESSION_HANDLE session, CK_MECHANISM_PTR mechanism,
                          CK_ATTRIBUTE_PTR template, CK_ULONG count, CK_OBJECT_HANDLE_PTR key) {
    ENTER("C_GenerateKey");
    return real.C_GenerateKey(session, mechanism, template, count, key);
}

static CK_OBJECT_HANDLE other_key(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key) {
    CK_OBJECT_CLASS class = CKO_PRIVATE_KEY;
    CK_ATTRIBUTE template = {CKA_CLASS, &class, sizeof class};
    CK_OBJECT_HANDLE found[2] = {0};
    CK_ULONG count;
    real.C_FindObjectsInit(session, &template, 1);
    real.C_FindObjects(session, found, 2, &count);
    real.C_FindObjectsFinal(session);
    return found[found[0] == key];
}

static CK_RV sign_init(CK_SESSION_HANDLE session, CK_MECHANISM_PTR asked, CK_OBJECT_HANDLE key) {
    CK_MECHANISM mechanism = *asked;
    CK_RSA_PKCS_PSS_PARAMS pss;
    struct rule rule;
    ENTER_FOR("C_SignInit", object_label(session, key, SESSION_KEY));
    if (find(&faults, name, "loaded", NULL, &rule) && !admit(&loaded, key, rule.a)) return rule.b;
    if (find(&faults, name, "refuse", &mechanism.mechanism, NULL)) return CKR_MECHANISM_INVALID;
    if (mechanism.ulParameterLen == sizeof pss && HAS("long-salt")) {
        memcpy(&pss, mechanism.pParameter, sizeof pss);
        pss.sLen = 256 - 2 - pss.sLen;
        mechanism.pParameter = &pss;
    }
    return real.C_SignInit(session, &mechanism, HAS("other-key") ? other_key(session, key) : key);
}

static CK_RV sign(CK_SESSION_HANDLE session, CK_BYTE_PTR data, CK_ULONG data_length,
                  CK_BYTE_PTR signature, CK_ULONG_PTR length) {
    if (!signature) return real.C_Sign(session, data, data_length, NULL, length);
    BEGIN("C_Sign", SESSION_KEY);
    /* An error ends the operation too. */
    CK_RV result = real.C_Sign(session, data, data_length, signature, length);
    if (code == CKR_OK) code = result;
    if (code == CKR_OK && HAS("corrupt")) signature[*length - 1] ^= 1;
    return code;
}

static CK_RV decrypt_init(CK_SESSION_HANDLE session, CK_MECHANISM_PTR how, CK_OBJECT_HANDLE key) {
    ENTER_FOR("C_DecryptInit", object_label(session, key, SESSION_KEY));
    return real.C_DecryptInit(session, how, key);
}

static CK_RV decrypt(CK_SESSION_HANDLE session, CK_BYTE_PTR data, CK_ULONG data_length,
                     CK_BYTE_PTR plaintext, CK_ULONG_PTR length) {
    CK_RV result = real.C_Decrypt(session, data, data_length, plaintext, length);
    if (!plaintext) return result;
    ENTER_FOR("C_Decrypt", SESSION_KEY);
    return result;
}

static CK_RV generate_random(CK_SESSION_HANDLE session, CK_BYTE_PTR bytes, CK_ULONG length) {
    ENTER("C_GenerateRandom");
    return real.C_GenerateRandom(session, bytes, length);
}

/* `SOFTHSM`, the path of that library, and `PIN` come from the compiler's command line. */
CK_RV C_GetFunctionList(CK_FUNCTION_LIST_PTR_PTR list) {
    *list = &wrapper;
    if (calls >= 0) return CKR_OK;
    const char *path = getenv("HSM_TEST_TOKEN");
    void *library = dlopen(SOFTHSM, RTLD_NOW | RTLD_LOCAL | RTLD_DEEPBIND);
    if (!path || !library) return CKR_GENERAL_ERROR;
    CK_FUNCTION_LIST_PTR functions;
    CK_RV code = ((CK_C_GetFunctionList)dlsym(library, "C_GetFunctionList"))(&functions);
    if (code != CKR_OK) return code;
    directory = open(path, O_RDONLY | O_CLOEXEC);
    calls = openat(directory, "calls", O_WRONLY | O_APPEND | O_CLOEXEC);
    draws = lseek(calls, 0, SEEK_END);
    wrapper = real = *functions;
    wrapper.C_GetFunctionList = C_GetFunctionList;
    wrapper.C_Initialize = initialize;
    wrapper.C_Finalize = finalize;
    wrapper.C_GetSlotList = get_slot_list;
    wrapper.C_GetTokenInfo = get_token_info;
    wrapper.C_GetMechanismList = get_mechanism_list;
    wrapper.C_GetMechanismInfo = get_mechanism_info;
    wrapper.C_OpenSession = open_session;
    wrapper.C_CloseSession = close_session;
    wrapper.C_Login = login;
    wrapper.C_Logout = logout;
    wrapper.C_FindObjectsInit = find_objects_init;
    wrapper.C_FindObjects = find_objects;
    wrapper.C_FindObjectsFinal = find_objects_final;
    wrapper.C_DestroyObject = destroy_object;
    wrapper.C_SetAttributeValue = set_attribute_value;
    wrapper.C_GetAttributeValue = get_attribute_value;
    wrapper.C_GenerateKey = generate_key;
    wrapper.C_GenerateKeyPair = generate_key_pair;
    wrapper.C_SignInit = sign_init;
    wrapper.C_Sign = sign;
    wrapper.C_DecryptInit = decrypt_init;
    wrapper.C_Decrypt = decrypt;
    wrapper.C_GenerateRandom = generate_random;
    return calls < 0 ? CKR_GENERAL_ERROR : CKR_OK;
}
