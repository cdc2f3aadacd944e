// Numbered writes of three kinds, for tests/vm/replicated.
//
//   writer run JUDGE NODE NAME...   checks and continues the files in each /NAME, and reports to the judge over UDP
//   writer check                    prints "KIND NUMBER" for the files in the working directory
//
// NUMBER is the last write up to which all are intact, or -1 if SQLite is corrupt. With NO_SYNC set, `fsync` does not sync.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <sqlite3.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <sys/wait.h>
#include <unistd.h>

enum { WORDS = 512, SIZE = WORDS * 8, RING = 2048, PORT = 7000, PAUSE_US = 200000 };
static long block[WORDS] __attribute__((aligned(4096)));
static int file, judge = -1;
static sqlite3 *database;
static char sender[200];

static void tell(const char *what, long number) { dprintf(judge, "%s %s %ld", sender, what, number); }

// Repeats a message until the judge has echoed it.
static void insist(const char *what, long number) {
    char answer[20] = "";
    while (strcmp(answer, what)) {
        tell(what, number);
        memset(answer, 0, sizeof answer);
        if (read(judge, answer, sizeof answer - 1) < 0) usleep(100000);
    }
}

static void must(int succeeded) {
    if (succeeded) return;
    int cause = errno;
    fprintf(stderr, "%s: %s\n", sender, database ? sqlite3_errmsg(database) : strerror(cause));
    if (judge >= 0) tell("error", cause);
    exit(1);
}

static void fill(long n) {
    for (int i = 0; i < WORDS; i++) block[i] = n;
}

// Returns the number in a block, or 0 if it is missing or torn.
static long number_at(long index) {
    ssize_t size = pread(file, block, SIZE, index * SIZE);
    must(size >= 0);
    return size == SIZE && !memcmp(block, block + 1, SIZE - sizeof *block) ? block[0] : 0;
}

static void open_durably(const char *name) {
    must((file = open(name, O_RDWR | O_CREAT, 0644)) >= 0);
    must(!fsync(file) && !fsync(open(".", O_RDONLY)));
}

static long check_fsync(void) {
    long n = 0;
    open_durably("fsync");
    while (number_at(n) == n + 1) n++;
    return n;
}

static void write_fsync(long n) {
    fill(n);
    must(pwrite(file, block, SIZE, (n - 1) * SIZE) == SIZE && (getenv("NO_SYNC") || !fsync(file)));
}

// Overwrites a ring of blocks, so that a commit is a single request to the device.
static long check_direct(void) {
    static long ring[RING];
    long last = 0;
    open_durably("direct");
    for (long i = lseek(file, 0, SEEK_END) / SIZE; i < RING; i++) must(pwrite(file, block, SIZE, i * SIZE) == SIZE);
    must(!fsync(file));
    for (long i = 0; i < RING; i++)
        if ((ring[i] = number_at(i)) > last) last = ring[i];

    // The oldest block may have been overwritten in part.
    long n = last < RING ? 0 : last - RING + 1;
    while (ring[(n + 1) % RING] == n + 1) n++;
    must(!close(file) && (file = open("direct", O_WRONLY | O_DIRECT | O_DSYNC)) >= 0);
    return n;
}

static void write_direct(long n) {
    fill(n);
    must(pwrite(file, block, SIZE, n % RING * SIZE) == SIZE);
}

static int keep(void *number, int columns, char **values, char **names) {
    *(long *)number = atol(values[0]);
    return 0;
}

static long sql(const char *text) {
    long number = 0;
    int status = sqlite3_exec(database, text, keep, &number, NULL);
    if (status == SQLITE_CORRUPT || status == SQLITE_NOTADB) return -1;
    must(status == SQLITE_OK);
    return number;
}

static long check_sqlite(void) {
    must(sqlite3_open("sqlite", &database) == SQLITE_OK);
    sql("pragma journal_mode=wal; pragma synchronous=full; create table if not exists t(n integer primary key)");
    if (sql("select integrity_check = 'ok' from pragma_integrity_check") != 1) return -1;
    return sql("select count(*) from (select n, row_number() over (order by n) as place from t) where n = place");
}

static void write_sqlite(long n) {
    char text[60];
    sprintf(text, "insert or replace into t values(%ld)", n);
    must(sql(text) == 0);
}

static const struct kind {
    const char *name;
    long (*check)(void);
    void (*write)(long);
} KINDS[] = {
    {"fsync", check_fsync, write_fsync}, {"direct", check_direct, write_direct}, {"sqlite", check_sqlite, write_sqlite}, {0}};

static void run(const char *address, const char *node, const char *name, const struct kind *kind) {
    unsigned long nonce;
    must(getrandom(&nonce, sizeof nonce, 0) == sizeof nonce);
    snprintf(sender, sizeof sender, "%s/%s %lx %s", name, kind->name, nonce, node);

    struct sockaddr_in to = {AF_INET, htons(PORT), {inet_addr(address)}};
    struct timeval timeout = {1};
    must((judge = socket(AF_INET, SOCK_DGRAM, 0)) >= 0 && !connect(judge, (struct sockaddr *)&to, sizeof to));
    must(!setsockopt(judge, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout));

    // The judge orders the runs by this message, so it precedes the check.
    insist("begin", 0);
    must(!chdir("/") && !chdir(name));
    long n = kind->check();
    insist("found", n);
    while (n >= 0) {
        kind->write(++n);
        tell("ack", n);
        usleep(PAUSE_US);
    }
    exit(1);
}

int main(int count, char **words) {
    if (count == 2 && !strcmp(words[1], "check")) {
        for (const struct kind *kind = KINDS; kind->name; kind++) printf("%s %ld\n", kind->name, kind->check());
        return 0;
    }
    if (count < 5) return 2;

    // The first process of a container has no default action for signals. Its end also ends the others.
    signal(SIGTERM, _exit);
    for (int i = 4; i < count; i++)
        for (const struct kind *kind = KINDS; kind->name; kind++)
            if (!fork()) run(words[2], words[3], words[i], kind);
    wait(NULL);
    return 1;
}
