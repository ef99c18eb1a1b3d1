/* A three-node replicated set (a small Raft over UDP), with a switch for textbook bugs. It runs in a fault test.
 *
 *   kv serve BUG    run this member's node, with its files in the current directory; $STORAGE is a format of kv-log.h
 *   kv add BUG N    add N through any node; exit 0 if acknowledged
 *   kv list BUG     print the set as this member has it; fail unless it leads
 *   kv client BUG   do both as a long-lived client */
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum {
    CORRECT,
    EARLY_ACK,   /* acknowledges before replication */
    NO_FSYNC,    /* never syncs its log */
    STALE_READ,  /* a leader answers reads alone, and stays leader when cut off */
    CLOCK_LEASE, /* a read lease on the wall clock */
    DUP_RETRY,   /* applies a retried request twice */
    ONE_WAY,     /* a leader that can send but not receive blocks the cluster while that lasts */
    WEDGE,       /* a leader that inherits data never accepts a write */
    BUGS
};
static const char *NAMES[] = {"correct",     "early-ack",   "no-fsync",  "stale-read", "clock-lease",
                              "dup-retry", "one-way",    "wedge"};
enum { VOTE, VOTED, APPEND, APPENDED, ADD, HAS, LIST, YES, NO, REFUSED };
enum { FOLLOWER, CANDIDATE, LEADER };
enum { MAX = 60000, BATCH = 128, VALUES = 15000 };
typedef struct { int term, value; } Entry; /* value 0 is a marker for an election or a read */
typedef struct {
    int kind, from, term, index, log_term, commit, count, tag;
    double stamp;
    union { Entry entries[BATCH]; int values[VALUES]; };
} Message;
#define HEAD offsetof(Message, entries)

static int bug;
static struct in_addr nodes[3];

static double clock_of(clockid_t id) {
    struct timespec t;
    clock_gettime(id, &t);
    return t.tv_sec + t.tv_nsec / 1e9;
}
static double now(void) { return clock_of(CLOCK_MONOTONIC); }
static void must(int ok, const char *what) { if (!ok) perror(what), exit(2); }
static struct sockaddr_in address(int node, int for_peers) {
    return (struct sockaddr_in){AF_INET, htons(7000 + 2 * bug + for_peers), nodes[node], {0}};
}
static void post(int fd, struct sockaddr_in to, Message *m, size_t body) {
    sendto(fd, m, HEAD + body, MSG_DONTWAIT, (struct sockaddr *)&to, sizeof to);
}

/* The server. */

static Entry entries[MAX]; /* entries[0] is unused */
static struct { struct sockaddr_in to; int kind, value, tag; } waiting[MAX];
static int me, role, term, vote = -1, last, commit, first_own, wedged, next[3], match[3];
static int clients, peers, vote_file;
static double deadline, heard = -9, lease, beat;
static Message in, out;

#include "kv-log.h"

static double lease_now(void) { return bug == CLOCK_LEASE ? clock_of(CLOCK_REALTIME) : now(); }
static void rest(void) { deadline = now() + 1.5 + drand48(); }
static void store_vote(void) {
    int record[] = {term, vote};
    must(pwrite(vote_file, record, 8, 0) == 8 && !fdatasync(vote_file), "vote");
}
static void store(int index, Entry e) {
    must(index < MAX, "log");
    entries[last = index] = e;
    append_record(index);
}
static void follow(void) { role = FOLLOWER, rest(), memset(waiting, 0, sizeof *waiting * (last + 1)); }
static int has(int value, int upto) {
    while (upto && entries[upto].value != value) upto--;
    return upto > 0;
}
static void tell(int peer, int kind, int index, int log_term, int count, double stamp) {
    out.kind = kind, out.from = me, out.term = term, out.index = index, out.log_term = log_term;
    out.commit = commit, out.count = count, out.stamp = stamp;
    post(peers, address(peer, 1), &out, kind == APPEND ? count * sizeof(Entry) : 0);
}
static void replicate(int peer) {
    int before = next[peer] - 1, count = last - before < BATCH ? last - before : BATCH;
    memcpy(out.entries, entries + before + 1, count * sizeof(Entry));
    tell(peer, APPEND, before, entries[before].term, count, lease_now());
}
static void broadcast(void) { replicate((me + 1) % 3), replicate((me + 2) % 3), beat = now() + 0.5; }
static void answer(struct sockaddr_in to, int kind, int value, int tag, int upto) {
    out.count = 0, out.from = me, out.tag = tag;
    out.kind = kind == REFUSED ? REFUSED : kind == HAS && !has(value, upto) ? NO : YES;
    for (int i = 1; kind == LIST && i <= upto && out.count < VALUES; i++)
        if (entries[i].value) out.values[out.count++] = entries[i].value;
    post(clients, to, &out, out.count * sizeof(int));
}

static void on_client(struct sockaddr_in from) {
    int leased = bug == CLOCK_LEASE && lease_now() < lease;
    if (role != LEADER || (in.kind == ADD && wedged)) return answer(from, REFUSED, 0, in.tag, 0);
    if (in.kind != ADD && commit >= first_own && (leased || bug == STALE_READ))
        return answer(from, in.kind, in.index, in.tag, commit);
    int is_new = in.kind == ADD && (bug == DUP_RETRY || !has(in.index, last));
    store(last + 1, (Entry){term, is_new ? in.index : 0}), sync_log();
    if (in.kind == ADD && bug == EARLY_ACK) answer(from, ADD, 0, in.tag, 0);
    else waiting[last].to = from, waiting[last].kind = in.kind, waiting[last].value = in.index, waiting[last].tag = in.tag;
    broadcast();
}

static void on_peer(void) {
    int peer = in.from;
    if (in.kind == VOTE && (role == LEADER || now() < heard + 1.5)) return; /* protects leases */
    if (in.term > term) term = in.term, vote = -1, store_vote(), role == FOLLOWER ? (void)0 : follow();
    if (in.term < term) return in.kind == APPEND ? tell(peer, APPENDED, 0, 0, 0, 0) : (void)0;
    if (in.kind == VOTE) {
        int fresh = in.log_term > entries[last].term || (in.log_term == entries[last].term && in.index >= last);
        if (fresh && !owed && (vote < 0 || vote == peer)) vote = peer, store_vote(), rest(), tell(peer, VOTED, 0, 0, 0, 0);
    } else if (in.kind == VOTED && role == CANDIDATE) {
        role = LEADER, heard = now(), lease = 0;
        printf("%.3f leader of term %d\n", clock_of(CLOCK_REALTIME), term);
        for (int i = 1; i <= last; i++) wedged |= bug == WEDGE && entries[i].value;
        for (int i = 0; i < 3; i++) next[i] = last + 1, match[i] = 0;
        store(first_own = last + 1, (Entry){term, 0}), sync_log(), broadcast();
    } else if (in.kind == APPEND) {
        if (role != FOLLOWER) follow();
        heard = now(), rest();
        if (in.index > last || entries[in.index].term != in.log_term)
            return tell(peer, APPENDED, in.index > last ? last : in.index > 64 ? in.index - 64 : 0, 0, 0, in.stamp);
        int changed = 0, end = in.index + in.count;
        for (int i = in.index + 1; i <= end; i++)
            if (i > last || entries[i].term != in.entries[i - in.index - 1].term)
                store(i, in.entries[i - in.index - 1]), changed = 1;
        if (changed) sync_log();
        commit = in.commit < end ? in.commit : end;
        tell(peer, APPENDED, end, 0, 1, in.stamp);
    } else if (in.kind == APPENDED && role == LEADER && in.stamp && in.index <= last) {
        heard = now();
        if (in.stamp + 1 > lease) lease = in.stamp + 1;
        int was = next[peer];
        next[peer] = in.index + 1;
        if (in.count && in.index > match[peer]) match[peer] = in.index;
        while (match[peer] >= first_own && commit < match[peer])
            if (waiting[++commit].kind)
                answer(waiting[commit].to, waiting[commit].kind, waiting[commit].value, waiting[commit].tag, commit);
        if (next[peer] != was && (!in.count || last - in.index > BATCH)) replicate(peer);
    }
}

static void on_time(void) {
    if (role == LEADER) {
        int stays = bug == STALE_READ || bug == ONE_WAY || (bug == CLOCK_LEASE && lease_now() < lease);
        if (now() > heard + 2 && !stays) follow();
        else if (now() >= beat) broadcast();
    } else if (owed) {
        rest();
    } else if (now() >= deadline) {
        role = CANDIDATE, term++, vote = me, store_vote(), rest();
        for (int i = 1; i < 3; i++) tell((me + i) % 3, VOTE, last, entries[last].term, 0, 0);
    }
}

static int listen_on(int for_peers) {
    int fd = socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK, 0);
    struct sockaddr_in at = address(me, for_peers);
    while (bind(fd, (struct sockaddr *)&at, sizeof at)) must(errno == EADDRNOTAVAIL, "bind"), sleep(1); /* early in a boot */
    return fd;
}

static _Noreturn void serve(void) {
    int record[2];
    while (storage < STORAGES && strcmp(getenv("STORAGE") ?: "plain", STORAGE_NAMES[storage])) storage++;
    must(storage < STORAGES, "STORAGE"), setlinebuf(stdout);
    clients = listen_on(0), peers = listen_on(1);
    vote_file = open("vote", O_RDWR | O_CREAT, 0644);
    if (read(vote_file, record, 8) == 8) term = record[0], vote = record[1];
    must(!fsync(vote_file), "open");
    open_log();
    srand48(now() * 1e6 + me), rest();
    if (me && !term && !last) deadline += 30; /* node 0 is the first leader, so that a fixed plan can aim at it */
    for (;;) {
        struct pollfd ready[] = {{clients, POLLIN, 0}, {peers, POLLIN, 0}};
        struct sockaddr_in from;
        socklen_t length = sizeof from;
        double wait = (role == LEADER ? beat : deadline) - now();
        poll(ready, 2, wait > 0 ? wait * 1000 + 1 : 0);
        while (recvfrom(clients, &in, sizeof in, 0, (struct sockaddr *)&from, &length) > 0) on_client(from);
        while (recv(peers, &in, sizeof in, 0) > 0) on_peer();
        on_time();
        compact_if_due();
    }
}

/* The client. It has one request in flight, and moves on to the next node after a refusal or half a second. */

static int ask(int node, int kind, int value, double patience) {
    static int fd, tag;
    if (!fd) fd = socket(AF_INET, SOCK_DGRAM, 0), tag = getpid() << 8;
    out.kind = kind, out.index = value, out.tag = ++tag, post(fd, address(node, 0), &out, 0);
    for (double end = now() + patience; now() < end;)
        if (poll(&(struct pollfd){fd, POLLIN, 0}, 1, (end - now()) * 1000 + 1) > 0 && recv(fd, &in, sizeof in, 0) > 0 && in.tag == tag)
            return in.kind;
    return REFUSED;
}
static int add(int value) {
    int ok = 0;
    for (int turn = 0; turn < 6 && !ok; turn++) ok = ask((value + turn) % 3, ADD, value, 0.5) == YES;
    return ok;
}
static int list(void) {
    if (ask(me, LIST, 0, 2) != YES) return 0;
    for (int i = 0; i < in.count; i++) printf("%d\n", in.values[i]);
    return 1;
}
static int client(void) {
    for (char line[99], id[32]; fgets(line, sizeof line, stdin); puts(""), fflush(stdout)) {
        int value, is_write = sscanf(line, "%31s write %d", id, &value) == 2;
        int ok = is_write ? add(value) : ask(me, LIST, 0, 2) == YES;
        printf("%s %s", id, ok ? "ok" : "unknown");
        for (int i = 0; ok && i < in.count; i++) printf(" %d", in.values[i]);
    }
    return 0;
}

int main(int count, char **words) {
    char *addresses = getenv("FLEETBOX_ADDRESSES");
    for (int i = 0; i < 3; i++) must(inet_aton(strsep(&addresses, " ") ?: "", nodes + i), "FLEETBOX_ADDRESSES");
    me = atoi(getenv("FLEETBOX_NUMBER")) - 1;
    while (count > 2 && bug < BUGS && strcmp(words[2], NAMES[bug])) bug++;
    const char *verb = count > 2 && bug < BUGS ? words[1] : "";
    if (!strcmp(verb, "serve")) serve();
    if (!strcmp(verb, "add") && count > 3) return !add(atoi(words[3]));
    if (!strcmp(verb, "client")) return client();
    if (!strcmp(verb, "list")) return !list();
    return fputs("usage: see the top of kv.c\n", stderr), 2;
}
