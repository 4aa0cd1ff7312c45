/* A program that loads the library, and misuses it as the worst real hosts do.

   host LIBRARY PIN WHAT: exits with 0 if the library does what it should. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <glob.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

typedef unsigned long word;
typedef word (*function)();

enum {
    OK = 0, ARGUMENTS_BAD = 7, NOT_INITIALIZED = 0x190, ALREADY_INITIALIZED = 0x191,
    FUNCTIONS = 104, THREADS = 4,
};

static const char *path, *pin;
static void *library;

#define C(name, ...) (((function)dlsym(library, "C_" #name))(__VA_ARGS__))
#define CHECK(found, expected) check(__LINE__, #found, found, expected)

/* Whether the library was finalized while threads were using it. Their calls may then fail. */
static volatile int is_finalized;

static void check(int line, const char *what, word found, word expected) {
    if (found != expected && !is_finalized) {
        fprintf(stderr, "host.c:%d: %s: %#lx, not %#lx\n", line, what, found, expected);
        _exit(1);
    }
}

static void load(void) {
    library = dlopen(path, RTLD_NOW | RTLD_LOCAL);
    if (!library) {
        fprintf(stderr, "%s\n", dlerror());
        _exit(1);
    }
}

static word slot(void) {
    word slots[8], count = 8;
    CHECK(C(GetSlotList, 1, slots, &count), OK);
    CHECK(count, 1);
    return slots[0];
}

struct attribute { word type; const void *value; word length; };
struct mechanism { word type; const void *parameter; word length; };

/* A session, and the private key `ec`. */
static word session, key;

static word open_session(void) {
    word opened;
    CHECK(C(OpenSession, slot(), 6UL, NULL, NULL, &opened), OK);
    return opened;
}

static void log_in(void) {
    word class = 3, found = 0;
    struct attribute template[] = {{0, &class, sizeof class}, {3, "ec", 2}};
    session = open_session();
    CHECK(C(Login, session, 1UL, pin, strlen(pin)), OK);
    CHECK(C(FindObjectsInit, session, template, 2UL), OK);
    CHECK(C(FindObjects, session, &key, 1UL, &found), OK);
    CHECK(found, 1);
    CHECK(C(FindObjectsFinal, session), OK);
}

static void sign(word in) {
    const char digest[32] = "not a digest of anything at all";
    const struct mechanism ecdsa = {0x1041, NULL, 0};
    char signature[64];
    word length = sizeof signature;
    CHECK(C(SignInit, in, &ecdsa, key), OK);
    CHECK(C(Sign, in, digest, sizeof digest, signature, &length), OK);
    CHECK(length, sizeof signature);
}

static pthread_barrier_t threads_started;

static void *sign_forever(void *nothing) {
    word own = open_session();
    sign(own);
    pthread_barrier_wait(&threads_started);
    for (;;) sign(own);
    return nothing;
}

static void start_threads(void) {
    pthread_t thread;
    pthread_barrier_init(&threads_started, NULL, THREADS + 1);
    for (int n = 0; n < THREADS; n++) pthread_create(&thread, NULL, sign_forever, NULL);
    pthread_barrier_wait(&threads_started);
}

/* Threads that used the library exit after dlclose, possibly after the next dlopen. */

static pthread_barrier_t used, closed;

static void *outlive(void *signs) {
    slot();
    if (signs) sign(session);
    pthread_barrier_wait(&used);
    pthread_barrier_wait(&closed);
    return NULL;
}

static void reload(void) {
    pthread_t before = 0, thread;
    pthread_barrier_init(&used, NULL, 2);
    pthread_barrier_init(&closed, NULL, 2);
    for (int round = 0; round < 100; round++) {
        int signs = round % 20 == 0;
        load();
        CHECK(C(Initialize, NULL), OK);
        if (before) pthread_join(before, NULL);
        if (signs) log_in();
        pthread_create(&thread, NULL, outlive, signs ? &thread : NULL);
        pthread_barrier_wait(&used);
        CHECK(C(Finalize, NULL), OK);
        CHECK(dlclose(library), 0);
        pthread_barrier_wait(&closed);
        before = thread;
    }
    pthread_join(before, NULL);
}

/* The process exits while threads sign, and an atexit handler finalizes the library. */

static void finalize(void) {
    is_finalized = 1;
    if (C(Finalize, NULL) != OK) _exit(1);
}

static void leave(void) {
    atexit(finalize);
    load();
    CHECK(C(Initialize, NULL), OK);
    log_in();
    start_threads();
    exit(0);
}

/* Children sign with the sessions of their parent, whose other threads sign meanwhile. */

static void children(void) {
    load();
    CHECK(C(Initialize, NULL), OK);
    log_in();
    start_threads();
    for (int n = 0; n < 40; n++) {
        pid_t child = fork();
        if (child == 0) {
            /* A child that waits for a lock held by a parent's thread would hang. */
            alarm(60);
            if (n % 2) {
                CHECK(C(Initialize, NULL), OK);
                CHECK(C(Initialize, NULL), ALREADY_INITIALIZED);
            }
            sign(session);
            sign(open_session());
            if (n % 4 == 3) CHECK(C(Finalize, NULL), OK);
            if (n % 8 < 4) _exit(0);
            exit(0);
        }
        int status;
        CHECK(waitpid(child, &status, 0), child);
        CHECK(status, 0);
    }
    sign(session);
    _exit(0);
}

/* The engines are replaced between two signatures: writing to the lost connection must not kill
   the host. */

static void survive(void) {
    signal(SIGPIPE, SIG_DFL);
    load();
    CHECK(C(Initialize, NULL), OK);
    log_in();
    sign(session);
    puts("signed");
    fflush(stdout);
    if (getchar() == EOF) _exit(1);
    sign(session);
}

/* Like survive(), and checks that no thread is started. This pthread_create interposes libc's,
   so the library would call it. */

static _Atomic word started;

int pthread_create(pthread_t *thread, const pthread_attr_t *attr, void *(*run)(void *), void *arg) {
    __typeof__(pthread_create) *real_create = dlsym(RTLD_NEXT, "pthread_create");
    started++;
    return real_create(thread, attr, run, arg);
}

static void alone(void) {
    glob_t threads;
    survive();
    CHECK(glob("/proc/self/task/*", 0, NULL, &threads), 0);
    CHECK(threads.gl_pathc, 1);
    CHECK(C(Finalize, NULL), OK);
    CHECK(started, 0);
}

/* A web server's worker: it has neither the environment nor the files that its parent has read. */

static void work(void) {
    load();
    CHECK(C(Initialize, NULL), OK);
    log_in();
    puts("signed");
    fflush(stdout);
    if (getchar() == EOF) _exit(1);
    clearenv();
    for (int reinitialize = 0; reinitialize < 2; reinitialize++) {
        pid_t child = fork();
        if (child == 0) {
            alarm(60);
            if (reinitialize) {
                CHECK(C(Finalize, NULL), OK);
                CHECK(C(Initialize, NULL), OK);
                log_in();
            }
            sign(session);
            _exit(0);
        }
        int status;
        CHECK(waitpid(child, &status, 0), child);
        CHECK(status, 0);
    }
}

/* All functions, in the order of PKCS#11's list. */

struct functions { unsigned char version[2]; function all[FUNCTIONS]; };
struct interface { const char *name; struct functions *functions; word flags; };

static struct functions *functions(void) {
    struct interface *newest;
    CHECK(C(GetInterface, NULL, NULL, &newest, 0UL), OK);
    CHECK(newest->functions->version[0] * 256 + newest->functions->version[1], 3 * 256 + 2);
    return newest->functions;
}

static int is(function tried, const char *name) {
    return tried == dlsym(library, name);
}

static int works_always(function tried) {
    return is(tried, "C_Initialize") || is(tried, "C_GetFunctionList")
        || is(tried, "C_GetInterface") || is(tried, "C_GetInterfaceList");
}

static void all_fail(void) {
    struct functions *list = functions();
    for (int n = 0; n < FUNCTIONS; n++)
        if (!works_always(list->all[n]))
            CHECK(list->all[n](0, 0, 0, 0, 0, 0, 0, 0, 0, 0), NOT_INITIALIZED);
}

static void out_of_order(void) {
    load();
    all_fail();
    CHECK(C(Initialize, NULL), OK);
    CHECK(C(Initialize, NULL), ALREADY_INITIALIZED);
    CHECK(C(Finalize, &library), ARGUMENTS_BAD);
    CHECK(C(Finalize, NULL), OK);
    all_fail();
    CHECK(C(Initialize, NULL), OK);
    CHECK(C(Finalize, NULL), OK);
}

/* Passes NULL or an unaligned address for each argument, in all combinations. Read as a length,
   the address is absurdly large, or fits the buffer if the program is loaded at a low address.
   The session handle is either valid or 0. */

static void combinations(void) {
    enum { USED = 8192 };
    static char memory[1 << 24];
    load();
    CHECK(C(Initialize, NULL), OK);
    struct functions *list = functions();
    word opened = open_session();
    for (int n = 0; n < FUNCTIONS; n++) {
        function tried = list->all[n];
        /* The first two close the session; the third sends a request each time. */
        if (is(tried, "C_Finalize") || is(tried, "C_CloseAllSessions") || is(tried, "C_SetPIN"))
            continue;
        int has_session =
            !works_always(tried) && !is(tried, "C_GetInfo") && !is(tried, "C_CloseSession");
        for (int pattern = 0; pattern < 1 << 10; pattern++) {
            word a[10];
            for (int index = 0; index < 10; index++)
                a[index] = pattern >> index & 1 ? (word)(memory + 1 + 800 * index) : 0;
            memset(memory, 0, USED);
            if (has_session && pattern & 1) a[0] = opened;
            tried(a[0], a[1], a[2], a[3], a[4], a[5], a[6], a[7], a[8], a[9]);
        }
    }
    CHECK(C(CloseSession, opened), OK);
    CHECK(C(Finalize, NULL), OK);
}

int main(int count, char **arguments) {
    static const struct { const char *name; void (*run)(void); } all[] = {
        {"reload", reload}, {"leave", leave}, {"children", children}, {"survive", survive},
        {"work", work}, {"out-of-order", out_of_order}, {"combinations", combinations},
        {"alone", alone},
    };
    if (count != 4) return 2;
    path = arguments[1], pin = arguments[2];
    for (unsigned n = 0; n < sizeof all / sizeof *all; n++)
        if (!strcmp(all[n].name, arguments[3])) return all[n].run(), 0;
    return 2;
}
