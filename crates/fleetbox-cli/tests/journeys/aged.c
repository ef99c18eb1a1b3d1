/* A fixed primary and its replicas, with bugs that need a compaction, a membership change or a particular fault.
 *
 *   aged serve BUG    the first member is the primary; a write needs one replica if there is any, and a read is local
 *   aged client       a long-lived client; it also takes `ID compact`, and `ID replace N` for a new, empty member N
 *
 *   correct
 *   short-snapshot    a snapshot that is sent to a replica lacks its last value
 *   skipped-record    a recovery from a snapshot skips the first record of the log
 *   stale-progress    the primary believes that a replaced member still has its predecessor's data
 *   unsaved-recovery  a recovery empties the log without writing a snapshot, so the next one finds a gap
 *   stale-lock        an interrupted recovery leaves its lock file behind
 *   watchdog          a slow flush kills the server
 *   skipped-packet    a replica does not notice that one packet is missing */
#include <arpa/inet.h>
#include <fcntl.h>
#include <poll.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { PORT = 7500, MEMBERS = 3, ROOM = 1 << 20, CHUNK = 8000, LOG_MAX = 1000 };
enum { WRITE, READ, COMPACT, REPLACE, HAVE, TAKE };
typedef struct { int kind, number, generation, index, count, values[CHUNK]; } Packet;
typedef struct { int index, value; } Record;

/* The first `compacted` values are in the snapshot, and the others in the log. The value 0 is a hole. */
static struct { int generations[MEMBERS], compacted, values[ROOM]; } state;
static struct { struct sockaddr_in client; int number; } waiting[ROOM];
static int count, committed, progress[MEMBERS], size, me, sock, log_file;
static struct sockaddr_in members[MEMBERS];
static const char *bug;
static Packet packet;

static int has(const char *name) { return !strcmp(bug, name); }
static void need(int ok, const char *what) { if (!ok) perror(what), exit(2); }
static void send_packet(struct sockaddr_in to) {
    sendto(sock, &packet, offsetof(Packet, values) + packet.count * sizeof(int), MSG_DONTWAIT, (struct sockaddr *)&to, sizeof to);
}
static int receive(struct sockaddr_in *from, int timeout_ms) {
    socklen_t length = sizeof *from;
    return poll(&(struct pollfd){sock, POLLIN, 0}, 1, timeout_ms) > 0 &&
           recvfrom(sock, &packet, sizeof packet, MSG_DONTWAIT, (struct sockaddr *)from, &length) > 0;
}
static void fill(int index) {
    packet.index = index;
    packet.count = index > count ? 0 : count - index > CHUNK ? CHUNK : count - index;
    memcpy(packet.values, state.values + index, packet.count * sizeof(int));
}

static void compact(void) {
    state.compacted = count;
    int file = open("snapshot.new", O_WRONLY | O_CREAT | O_TRUNC, 0644), directory = open(".", O_RDONLY);
    ssize_t bytes = (char *)(state.values + count) - (char *)&state;
    need(write(file, &state, bytes) == bytes && !fsync(file) && !rename("snapshot.new", "snapshot") && !fsync(directory), "snapshot");
    need(!ftruncate(log_file, 0) && !fsync(log_file), "log");
    close(file), close(directory);
}
static void append(int *values, int length) {
    static Record records[CHUNK];
    for (int i = 0; i < length; i++, count++) records[i] = (Record){count, state.values[count] = values[i]};
    alarm(has("watchdog") ? 6 : 0);
    need(write(log_file, records, length * sizeof(Record)) >= 0 && !fdatasync(log_file), "log");
    alarm(0);
    if (count - state.compacted >= LOG_MAX) compact();
}
static void recover(void) {
    int file = open("snapshot", O_RDONLY);
    need(file < 0 || read(file, &state, sizeof state) > 0, "snapshot");
    log_file = open("log", O_RDWR | O_CREAT | O_APPEND, 0644);
    count = state.compacted;
    if (has("stale-lock") && file >= 0) need(open("lock", O_CREAT | O_EXCL, 0644) >= 0, "lock"), sleep(4), unlink("lock");
    Record record = {0};
    for (; read(log_file, &record, sizeof record) == sizeof record && record.index == count && record.value; count++)
        state.values[count] = has("skipped-record") && count && count == state.compacted ? 0 : record.value;
    committed = count;
    if (has("unsaved-recovery")) need(record.index <= count && !ftruncate(log_file, 0), "a gap in the log");
    else compact();
}

static void replicate(int replica, int index) {
    packet.kind = TAKE, packet.generation = state.generations[replica], fill(index);
    int last = state.compacted - 1 - index;
    /* The newest records outlive a compaction in memory, so only a replica that is far behind needs the snapshot. */
    if (has("short-snapshot") && last > 300 && last < packet.count) packet.values[last] = 0;
    packet.number = progress[replica];
    send_packet(members[replica]);
}
static void report(int is_behind) {
    packet.kind = HAVE, packet.number = me, packet.generation = state.generations[me], packet.index = count;
    packet.count = is_behind;
    send_packet(members[0]);
}
static void on_take(void) {
    if (packet.generation < state.generations[me]) return;
    if (packet.generation > state.generations[me]) {
        memset(state.values, 0, count * sizeof(int));
        state.generations[me] = packet.generation, count = packet.number;
        compact();
    }
    if (has("skipped-packet") && count && packet.index == count + 1) count++;
    int known = count - packet.index;
    if (known >= 0 && known < packet.count) append(packet.values + known, packet.count - known), report(packet.count == CHUNK);
}
static void on_have(void) {
    int replica = packet.number, is_behind = packet.count;
    if (packet.generation == state.generations[replica]) progress[replica] = packet.index;
    for (; committed < progress[replica]; committed++)
        packet.number = waiting[committed].number, packet.count = 0, send_packet(waiting[committed].client);
    if (is_behind) replicate(replica, progress[replica]);
}
static void handle(struct sockaddr_in from) {
    switch (packet.kind) {
    case HAVE: return on_have();
    case TAKE: return on_take();
    case WRITE:
        waiting[count].client = from, waiting[count].number = packet.number;
        append(&packet.index, 1);
        for (int replica = 1; replica < size; replica++) replicate(replica, count - 1);
        if (size == 1) send_packet(from);
        return;
    case READ: return fill(packet.index), send_packet(from);
    case REPLACE:
        state.generations[packet.index - 1]++;
        if (!has("stale-progress")) progress[packet.index - 1] = 0;
    }
    compact(), send_packet(from);
}
static void serve(void) {
    need(!bind(sock, (struct sockaddr *)&members[me], sizeof *members), "bind");
    recover();
    for (time_t reported = 0;;) {
        struct sockaddr_in from;
        if (receive(&from, 200)) handle(from);
        if (me && time(NULL) != reported) report(1), reported = time(NULL);
    }
}

static int ask(int member, int kind, int index) {
    static int number;
    packet.kind = kind, packet.number = ++number, packet.index = index, packet.count = 0;
    send_packet(members[member]);
    for (struct sockaddr_in from; receive(&from, 2000);)
        if (packet.number == number) return 1;
    return 0;
}
static int read_all(void) {
    do {
        if (!ask(me, READ, count)) return 0;
        memcpy(state.values + count, packet.values, packet.count * sizeof(int));
        count += packet.count;
    } while (packet.count == CHUNK);
    return 1;
}
static int client(void) {
    int ok = 0, value = 0;
    for (char line[99], id[32], verb[32]; fgets(line, sizeof line, stdin); fflush(stdout)) {
        sscanf(line, "%31s %31s %d", id, verb, &value), count = 0;
        if (getenv("SLOW")) usleep(250000);
        ok = !strcmp(verb, "read") ? read_all() : ask(0, *verb == 'w' ? WRITE : *verb == 'c' ? COMPACT : REPLACE, value);
        printf("%s %s", id, ok ? "ok" : "unknown");
        for (int i = 0; ok && i < count; i++)
            if (state.values[i]) printf(" %d", state.values[i]);
        puts("");
    }
    return !ok;
}

int main(int argc, char **argv) {
    char *addresses = getenv("FLEETBOX_ADDRESSES");
    while (addresses && size < MEMBERS)
        members[size++] = (struct sockaddr_in){AF_INET, htons(PORT), {inet_addr(strsep(&addresses, " "))}, {0}};
    me = atoi(getenv("FLEETBOX_NUMBER")) - 1;
    sock = socket(AF_INET, SOCK_DGRAM, 0);
    if (argc == 3) bug = argv[2], serve();
    return client();
}
