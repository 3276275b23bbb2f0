// Prints what a program can observe of its container, as lines of the form "KEY = VALUE", and then waits.
// Values that differ between any two containers, such as addresses, are reduced to their form.
// `probe serve` is the peer that it resolves and connects to. It sends traffic to nothing else.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <ctype.h>
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <ifaddrs.h>
#include <limits.h>
#include <mntent.h>
#include <mqueue.h>
#include <net/if.h>
#include <netdb.h>
#include <poll.h>
#include <pty.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/personality.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/shm.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <sys/timex.h>
#include <sys/wait.h>
#include <sys/xattr.h>
#include <unistd.h>

// test.sh generates CALL_NAMES, ERRNO_NAMES, FAMILY_NAMES, NETLINK_NAMES and CAPABILITY_NAMES from the kernel's headers.
#include "names.h"

#define PEER_PORT 7000
#define SYSTEM_CALLS 480
#define EACH(item, ...) for (const char *list[] = {__VA_ARGS__, NULL}, **at = list, *item; (item = *at); at++)
// The probe is short-lived, so it frees nothing.
#define TEXT(...) ({ char *text_; if (asprintf(&text_, __VA_ARGS__) < 0) abort(); text_; })
// Reports the result of an expression that is negative on failure. It runs in a child, which it may change or kill.
#define ATTEMPT(key, expression) do { \
    pid_t child_ = fork(); \
    if (child_ == 0) _exit((long)(expression) < 0 ? errno : 0); \
    report(key, outcome_of(child_)); \
} while (0)

static void report(const char *key, const char *value) { printf("%s = %s\n", key, value); }
static const char *name_of(const char *const *names, int number) { return names[number] ?: TEXT("%d", number); }
static const char *result(long returned) { return returned < 0 ? name_of(ERRNO_NAMES, errno) : "ok"; }
static const char *yes(int condition) { return condition ? "yes" : "no"; }

static const char *outcome_of(pid_t child) {
    int status;
    if (child < 0 || waitpid(child, &status, 0) < 0) abort();
    if (WIFSIGNALED(status)) return TEXT("signal %d", WTERMSIG(status));
    return WEXITSTATUS(status) ? name_of(ERRNO_NAMES, WEXITSTATUS(status)) : "ok";
}

// Returns the start of a file as one line, or the error.
static const char *content(const char *path) {
    char text[256] = "";
    int file = open(path, O_RDONLY | O_NONBLOCK);
    long length = file < 0 ? -1 : read(file, text, sizeof text - 1);
    const char *error = result(length);
    close(file);
    for (char *at = text; *at; at++) *at = isgraph(*at) ? *at : ' ';
    return length < 0 ? error : strdup(text);
}

// System calls and sockets

// With invalid arguments, a call that the filter allows fails in the kernel's own way, and changes nothing.
static long call_with_invalid_arguments(int number) {
    if (number == SYS_pause) alarm(1);
    if (number != SYS_vfork) return syscall(number, -1L, -1L, -1L, -1L, -1L, -1L) == -1 ? -1 : 0;
    pid_t child = vfork();
    if (child == 0) _exit(0);
    return child;
}

static long getpid_i386(void) {
    long pid;
    __asm__ volatile("int $0x80" : "=a"(pid) : "a"(20) : "r8", "r9", "r10", "r11");
    return pid;
}

static void probe_calls(void) {
    // Linux assigns no numbers from 337 to 423.
    for (int number = 0; number < SYSTEM_CALLS; number += number == 336 ? 88 : 1)
        ATTEMPT(TEXT("call:%s", name_of(CALL_NAMES, number)), call_with_invalid_arguments(number));
    ATTEMPT("call:i386", getpid_i386());
}

// Opens a socket of the first type that the family supports.
static int any_socket(int family) {
    int types[] = {SOCK_STREAM, SOCK_DGRAM, SOCK_SEQPACKET, SOCK_RAW}, opened = -1;
    for (int i = 0; i < 4 && opened < 0 && (i == 0 || errno != EAFNOSUPPORT); i++) opened = socket(family, types[i], 0);
    return opened;
}

static void probe_sockets(void) {
    for (int family = 0; family < 48; family++) ATTEMPT(TEXT("socket:%s", name_of(FAMILY_NAMES, family)), any_socket(family));
    for (int protocol = 0; protocol < 32; protocol++)
        ATTEMPT(TEXT("netlink:%s", name_of(NETLINK_NAMES, protocol)), socket(AF_NETLINK, SOCK_RAW, protocol));
    ATTEMPT("socket:raw", socket(AF_INET, SOCK_RAW, IPPROTO_ICMP));
    ATTEMPT("socket:icmp", socket(AF_INET, SOCK_DGRAM, IPPROTO_ICMP));
    ATTEMPT("socket:sctp", socket(AF_INET, SOCK_STREAM, IPPROTO_SCTP));
    int pair[2];
    ATTEMPT("socketpair:unix", socketpair(AF_UNIX, SOCK_STREAM, 0, pair));
    ATTEMPT("socketpair:inet", socketpair(AF_INET, SOCK_STREAM, 0, pair));
}

// Operations with valid arguments

static int new_file(const char *directory) { return open(TEXT("%s/new-%d", directory, getpid()), O_CREAT | O_RDWR, 0755); }
static long map_executable(int file) { return file < 0 ? -1 : (long)mmap(NULL, 4096, PROT_EXEC, MAP_PRIVATE, file, 0); }

static void probe_operations(void) {
    EACH(path, "/", "/dev", "/dev/mqueue", "/dev/shm", "/etc", "/home/app", "/run", "/sys", "/tmp", "/usr/bin", "/usr/lib", "/var/tmp")
        ATTEMPT(TEXT("create:%s", path), new_file(path));
    EACH(path, "/dev/shm", "/tmp") ATTEMPT(TEXT("load-library:%s", path), map_executable(new_file(path)));
    EACH(path, "/dev/null", "/dev/stdout", "/dev/stderr", "/dev/tty", "/etc/hosts", "/etc/resolv.conf", "/proc/1/fd/1", "/proc/self/comm",
         "/proc/self/coredump_filter", "/proc/self/loginuid", "/proc/self/mem", "/proc/self/oom_score_adj", "/proc/sys/kernel/hostname")
        ATTEMPT(TEXT("write:%s", path), open(path, O_WRONLY));
    int master, slave;
    unsigned file_capabilities[5] = {0x02000000, 1 << 10};
    ATTEMPT("try:adjtimex-read", adjtimex(&(struct timex){0}));
    ATTEMPT("try:chown", fchown(new_file("/tmp"), 911, 911));
    ATTEMPT("try:chown-100000", fchown(new_file("/tmp"), 100000, 100000));
    ATTEMPT("try:chmod-setuid", fchmod(new_file("/tmp"), 04755));
    ATTEMPT("try:chroot", chroot("/tmp"));
    ATTEMPT("try:drop-bounding-set", prctl(PR_CAPBSET_DROP, 0, 0, 0, 0));
    ATTEMPT("try:fallocate", fallocate(new_file("/tmp"), 0, 0, 4096));
    ATTEMPT("try:keep-capabilities", prctl(PR_SET_KEEPCAPS, 1, 0, 0, 0));
    ATTEMPT("try:memfd-executable", map_executable(memfd_create("code", 0)));
    ATTEMPT("try:mkfifo", mkfifo("/tmp/fifo", 0600));
    ATTEMPT("try:mknod", mknod("/tmp/null", S_IFCHR | 0600, makedev(1, 3)));
    ATTEMPT("try:mlock", mlock(file_capabilities, sizeof file_capabilities));
    ATTEMPT("try:mq_open", mq_open("/queue", O_CREAT | O_RDWR, 0600, NULL));
    ATTEMPT("try:no-aslr", personality(ADDR_NO_RANDOMIZE));
    ATTEMPT("try:openpty", openpty(&master, &slave, NULL, NULL, NULL) ?: chown(ttyname(slave), 1000, 5));
    ATTEMPT("try:raise-priority", setpriority(PRIO_PROCESS, 0, -20));
    ATTEMPT("try:setcap", fsetxattr(new_file("/dev/shm"), "security.capability", file_capabilities, sizeof file_capabilities, 0));
    ATTEMPT("try:setgroups", setgroups(1, &(gid_t){911}));
    ATTEMPT("try:setuid", setuid(65534));
    ATTEMPT("try:shmget", shmget(IPC_PRIVATE, 1 << 20, 0600));
    ATTEMPT("try:stdout-after-setuid", setuid(1000) ?: open("/dev/stdout", O_WRONLY));
    ATTEMPT("try:tiocsti", ioctl(open("/dev/null", O_RDONLY), TIOCSTI, "x"));
    ATTEMPT("try:unshare-files", unshare(CLONE_FILES));
    ATTEMPT("try:unshare-user", unshare(CLONE_NEWUSER));
}

// Files and mounts

// Reports the type of a file and whether it can be opened, and the same for `depth` levels below it.
static void walk(const char *path, int depth) {
    struct stat status;
    char target[PATH_MAX] = "";
    if (lstat(path, &status) < 0) return;
    if (S_ISLNK(status.st_mode)) return report(path, readlink(path, target, sizeof target - 1) < 0 ? result(-1) : TEXT("link to %s", target));
    // Docker masks a file with /dev/null, and Bulkhead with an empty file.
    struct stat proc;
    if (!strncmp(path, "/proc/", 6) && stat("/proc", &proc) == 0 && proc.st_dev != status.st_dev) return report(path, "masked");
    if (S_ISCHR(status.st_mode))
        return report(path, TEXT("device %u:%u %o", major(status.st_rdev), minor(status.st_rdev), status.st_mode & 0777));
    // Which files of /proc only root may read depends on the kernel's configuration. Some of them are opened below.
    int is_own = !strncmp(path, "/proc/1/", 8) && strncmp(path, "/proc/1/net/", 12);
    if (!strncmp(path, "/proc/", 6) && !is_own && !(status.st_mode & S_IROTH)) return report(path, "only for root");
    int file = open(path, O_RDONLY | O_NONBLOCK);
    if (file < 0) return report(path, result(file));
    close(file);
    if (!S_ISDIR(status.st_mode)) return report(path, "file");
    struct dirent **entries;
    int count = scandir(path, &entries, NULL, alphasort);
    report(path, count > 2 ? "directory" : "empty");
    for (int i = 0; i < count && depth > 0; i++) {
        const char *name = entries[i]->d_name;
        if (strcmp(name, ".") && strcmp(name, "..") && !isdigit(*name)) walk(TEXT("%s/%s", strcmp(path, "/") ? path : "", name), depth - 1);
    }
}

static void probe_files(void) {
    EACH(path, "/", "/proc", "/proc/1", "/proc/1/net", "/proc/sys", "/proc/sys/fs", "/proc/sys/kernel", "/proc/sys/vm", "/run", "/sys",
         "/sys/class/net", "/sys/devices/system/cpu", "/sys/devices/system/node", "/sys/devices/virtual/net/eth0",
         "/sys/kernel/mm/transparent_hugepage")
        walk(path, 1);
    EACH(path, "/dev", "/etc", "/proc/sys/net", "/sys/devices/system/cpu/cpu0", "/sys/kernel/mm/hugepages") walk(path, 2);
    EACH(path, "/sys/class/block", "/sys/class/dmi", "/sys/devices/system/clocksource", "/sys/devices/system/node/node0/meminfo",
         "/sys/fs/cgroup", "/sys/kernel/notes")
        walk(path, 0);
    EACH(path, "/proc/kpageflags", "/proc/slabinfo", "/proc/sys/net/ipv4/tcp_fastopen_key", "/proc/sys/vm/mmap_rnd_bits", "/proc/vmallocinfo")
        ATTEMPT(TEXT("open:%s", path), open(path, O_RDONLY));
    EACH(path, "/etc/hostname", "/proc/self/loginuid", "/proc/self/oom_score_adj", "/sys/class/net/eth0/mtu", "/sys/class/net/eth0/operstate",
         "/sys/class/net/eth0/type", "/sys/devices/system/cpu/online", "/sys/devices/system/cpu/possible",
         "/sys/kernel/mm/transparent_hugepage/enabled")
        report(TEXT("read:%s", path), content(path));
    EACH(name, "fs/mqueue/msg_max", "kernel/msgmax", "kernel/sem", "kernel/shmmax", "net/core/somaxconn", "net/ipv4/ip_local_port_range",
         "net/ipv4/ip_unprivileged_port_start", "net/ipv4/tcp_keepalive_time", "net/ipv4/tcp_max_tw_buckets", "user/max_user_namespaces")
        report(TEXT("sysctl:%s", name), content(TEXT("/proc/sys/%s", name)));
    EACH(name, "cpu.max", "memory.max", "pids.max", "cpu/cpu.cfs_period_us", "cpu/cpu.cfs_quota_us", "memory/memory.limit_in_bytes", "pids/pids.max")
        report(TEXT("cgroup:%s", name), content(TEXT("/sys/fs/cgroup/%s", name)));
}

static void probe_mounts(void) {
    EACH(path, "/", "/dev", "/dev/mqueue", "/dev/pts", "/dev/shm", "/proc", "/proc/sys", "/sys/devices/system/cpu", "/tmp") {
        struct statvfs mount;
        if (statvfs(path, &mount) < 0) continue;
        unsigned long flags = mount.f_flag;
        report(TEXT("mount:%s", path), TEXT("%s%s%s%s", flags & ST_RDONLY ? "ro" : "rw", flags & ST_NOSUID ? ",nosuid" : "",
                                            flags & ST_NODEV ? ",nodev" : "", flags & ST_NOEXEC ? ",noexec" : ""));
        if (!strcmp(path, "/dev/shm")) report("size:/dev/shm", TEXT("%lu", mount.f_blocks * mount.f_frsize));
    }
    // With cgroup v1, the JVM reads its limits only if it finds all of these.
    FILE *mounts = setmntent("/proc/mounts", "r");
    for (struct mntent *mount; (mount = getmntent(mounts));)
        EACH(controller, "cpu", "cpuacct", "cpuset", "memory")
            if (!strcmp(mount->mnt_type, "cgroup") && strstr(TEXT("%s,", mount->mnt_opts), TEXT(",%s,", controller)))
                report(TEXT("controller:%s", controller), "mounted");
}

// The process

static void probe_process(void) {
    int resource = 0;
    EACH(name, "cpu", "fsize", "data", "stack", "core", "rss", "nproc", "nofile", "memlock", "as", "locks", "sigpending", "msgqueue", "nice",
         "rtprio", "rttime") {
        struct rlimit limit;
        getrlimit(resource++, &limit);
        report(TEXT("ulimit:%s", name), TEXT("%ld:%ld", (long)limit.rlim_cur, (long)limit.rlim_max));
    }
    char line[4096], name[64], value[256];
    for (FILE *status = fopen("/proc/self/status", "r"); fgets(line, sizeof line, status);) {
        for (char *tab; (tab = strchr(line, '\t'));) *tab = ' ';
        if (sscanf(line, "%63[^:]: %255[^\n]", name, value) != 2) continue;
        EACH(wanted, "CapAmb", "CapInh", "Cpus_allowed_list", "Gid", "Groups", "NoNewPrivs", "NSsid", "Pid", "Seccomp", "SigBlk", "Uid", "Umask")
            if (!strcmp(name, wanted)) report(TEXT("status:%s", name), value);
        for (int bit = 0; bit < 41 && !strcmp(name, "CapEff"); bit++)
            report(TEXT("capability:%s", name_of(CAPABILITY_NAMES, bit)), yes(strtoull(value, NULL, 16) >> bit & 1));
    }
    report("status:securebits", TEXT("%#x", prctl(PR_GET_SECUREBITS, 0, 0, 0, 0)));
    EACH(variable, "HOME", "HOSTNAME", "PATH", "TERM") report(TEXT("env:%s", variable), getenv(variable) ?: "unset");
    report("cpus", TEXT("%ld of %ld", sysconf(_SC_NPROCESSORS_ONLN), sysconf(_SC_NPROCESSORS_CONF)));
    for (int stream = 0; stream < 3; stream++) report(TEXT("terminal:%d", stream), ttyname(stream) ?: "none");
    report("stdin:waits", yes(poll(&(struct pollfd){0, POLLIN, 0}, 1, 0) == 0));
}

// The network

static struct sockaddr_in address_at(in_addr_t address, int port) {
    return (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {address}};
}

static int bound_to(in_addr_t address, int port) {
    struct sockaddr_in local = address_at(address, port);
    int opened = socket(AF_INET, SOCK_STREAM, 0);
    return bind(opened, (void *)&local, sizeof local) ?: opened;
}

static int connected_to(in_addr_t address, int port, int type, int protocol) {
    struct sockaddr_in remote = address_at(address, port);
    int opened = socket(AF_INET, type, protocol);
    return opened < 0 ? -1 : connect(opened, (void *)&remote, sizeof remote) ?: opened;
}

static in_addr_t local_address(int connection) {
    struct sockaddr_in local = {0};
    getsockname(connection, (void *)&local, &(socklen_t){sizeof local});
    return local.sin_addr.s_addr;
}

static in_addr_t resolve(const char *name) {
    struct addrinfo *found, hints = {.ai_family = AF_INET};
    return getaddrinfo(name, NULL, &hints, &found) ? 0 : ((struct sockaddr_in *)found->ai_addr)->sin_addr.s_addr;
}

static int is_answered(int connection) { return poll(&(struct pollfd){connection, POLLIN, 0}, 1, 60000) == 1; }

// Asks the DNS server about the peer, so that /etc/hosts has no part in the answer.
static const char *query_peer(unsigned char type) {
    unsigned char message[512] = {0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 4, 'p', 'e', 'e', 'r', 0, 0, type, 0, 1};
    int server = connected_to(inet_addr("127.0.0.11"), 53, SOCK_DGRAM, 0);
    if (write(server, message, 22) < 0 || !is_answered(server) || read(server, message, sizeof message) < 12) return "no response";
    return TEXT("code %d, %d answers", message[3] & 15, message[7]);
}

// Reports the interfaces and routes, and returns the address of eth0.
static in_addr_t probe_interfaces(void) {
    in_addr_t own = 0;
    struct ifaddrs *all = NULL;
    report("net:getifaddrs", result(getifaddrs(&all)));
    for (struct if_nameindex *interface = if_nameindex(); interface->if_name; interface++) {
        int addresses = 0;
        for (struct ifaddrs *entry = all; entry; entry = entry->ifa_next) {
            if (strcmp(entry->ifa_name, interface->if_name)) continue;
            report(TEXT("flags:%s", entry->ifa_name), TEXT("%#x", entry->ifa_flags));
            if (!entry->ifa_addr || entry->ifa_addr->sa_family != AF_INET) continue;
            if (addresses++ == 0 && !strcmp(entry->ifa_name, "eth0")) own = ((struct sockaddr_in *)entry->ifa_addr)->sin_addr.s_addr;
        }
        report(TEXT("addresses:%s", interface->if_name), TEXT("%d", addresses));
    }
    struct ifreq request = {.ifr_name = "eth0"};
    ioctl(socket(AF_INET, SOCK_DGRAM, 0), SIOCGIFHWADDR, &request);
    report("net:has-mac-address", yes(memcmp(request.ifr_hwaddr.sa_data, (char[6]){0}, 6)));
    char line[256], device[32];
    unsigned destination, gateway;
    for (FILE *routes = fopen("/proc/net/route", "r"); fgets(line, sizeof line, routes);)
        if (sscanf(line, "%31s %x %x", device, &destination, &gateway) == 3)
            report(TEXT("route:%s/%s", device, destination ? "subnet" : "default"), gateway ? "gateway" : "direct");
    return own;
}

static void probe_network(void) {
    in_addr_t own = probe_interfaces(), peer, seen[2];
    int connection;
    while (!(peer = resolve("peer")) || (connection = connected_to(peer, PEER_PORT, SOCK_STREAM, 0)) < 0 ||
           recv(connection, seen, sizeof seen, MSG_WAITALL) != sizeof seen)
        sleep(1);
    report("net:peer-sees-eth0", yes(seen[0] == own));
    report("net:peer-has-its-name", yes(seen[1] == peer));
    report("net:tcp-source-is-eth0", yes(local_address(connection) == own));
    report("net:udp-source-is-eth0", yes(local_address(connected_to(peer, PEER_PORT, SOCK_DGRAM, 0)) == own));
    report("net:closed-port-of-peer", result(connected_to(peer, PEER_PORT + 1, SOCK_STREAM, 0)));
    report("net:closed-own-port", result(connected_to(own, PEER_PORT + 1, SOCK_STREAM, 0)));
    report("net:bind-80", result(bound_to(own, 80)));
    report("net:bind-foreign-address", result(bound_to(peer, 81)));
    char echo[8] = {8}, name[256];
    int ping = connected_to(peer, 0, SOCK_DGRAM, IPPROTO_ICMP);
    report("net:ping-peer", yes(write(ping, echo, sizeof echo) > 0 && is_answered(ping) && read(ping, echo, sizeof echo) > 0));

    report("dns:hostname-is-eth0", yes(resolve(getenv("HOSTNAME")) == own));
    report("dns:a", query_peer(1));
    report("dns:aaaa", query_peer(28));
    struct addrinfo *found;
    EACH(host, "localhost", "ip6-localhost", "ip6-loopback", "peer", "peer.", "PEER", "missing.invalid")
        report(TEXT("dns:%s", host), yes(getaddrinfo(host, NULL, &(struct addrinfo){0}, &found) == 0));
    report("dns:addrconfig", yes(getaddrinfo("peer", NULL, &(struct addrinfo){.ai_family = AF_INET, .ai_flags = AI_ADDRCONFIG}, &found) == 0));
    struct sockaddr_in remote = address_at(peer, 0);
    report("dns:reverse", yes(getnameinfo((void *)&remote, sizeof remote, name, sizeof name, NULL, 0, NI_NAMEREQD) == 0 && resolve(name) == peer));
}

// Sends each client its address and the server's own.
static void serve(void) {
    int listener = bound_to(INADDR_ANY, PEER_PORT);
    if (listen(listener, 16) < 0) abort();
    for (struct sockaddr_in client;;) {
        int connection = accept(listener, (void *)&client, &(socklen_t){sizeof client});
        in_addr_t seen[2] = {client.sin_addr.s_addr, resolve(getenv("HOSTNAME"))};
        send(connection, seen, sizeof seen, MSG_NOSIGNAL);
        close(connection);
    }
}

int main(int count, char **arguments) {
    signal(SIGTERM, _exit);
    if (count > 1 && !strcmp(arguments[1], "serve")) serve();
    probe_process();
    // Some attempts crash.
    setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0});
    // A socket can make the kernel load a module, which adds files.
    probe_sockets();
    probe_files();
    probe_mounts();
    probe_calls();
    probe_operations();
    probe_network();
    report("probe", "complete");
    fflush(stdout);
    for (;;) pause();
}
