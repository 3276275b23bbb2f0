# Replaces the root directory with one that has only the listed paths, and runs a command there. sandbox.rs starts this
# script as process 1 of new mount and PID namespaces.
# Arguments: MOUNT-POINT [KIND VALUE]... -- COMMAND...
set -eu
umask 022
PATH=$PATH:/usr/sbin:/sbin
root=$1
shift
mount -n -t tmpfs -o mode=755 tmpfs "$root"
# A listed directory may contain the mount point.
mount -n --make-unbindable "$root"
mkdir -p "$root/dev" "$root/proc" "$root/old" "$root/run/guard"
mkdir -m 1777 "$root/dev/shm"
ln -s /proc/self/fd "$root/dev/fd"
ln -s fd/0 "$root/dev/stdin"
ln -s fd/1 "$root/dev/stdout"
ln -s fd/2 "$root/dev/stderr"

descriptor=3
while [ "$1" != -- ]; do
    kind=$1 path=$2 target=$root$2
    shift 2
    case $kind in
    empty)
        mkdir -p "$target"
        ;;
    read-only | writable)
        if [ -d "$path" ]; then
            mkdir -p "$target"
        elif [ ! -e "$target" ]; then
            mkdir -p "${target%/*}"
            : >"$target"
        fi
        mount -n --rbind "$path" "$target"
        [ "$kind" = writable ] || mount -n -o remount,bind,ro "$target"
        ;;
    credential)
        # The kernel lets only a process with all capabilities of this one follow the link. It also refuses to bind
        # mount the file, whose mount is not in this namespace.
        eval "exec $descriptor<\"\$path\""
        mkdir -p "${target%/*}"
        ln -s "/proc/1/fd/$descriptor" "$target"
        descriptor=$((descriptor + 1))
        ;;
    guard)
        printf '%s' "$path" >"$root/run/guard/runtime"
        chmod +x "$root/run/guard/runtime"
        ;;
    storage | context-*)
        # The guard compares the mounts of a RUN instruction with these.
        mkdir "$root/run/guard/$kind"
        mount -n --rbind "$path" "$root/run/guard/$kind"
        mount -n -o remount,bind,ro "$root/run/guard/$kind"
        ;;
    esac
done
shift

mount -n -t proc proc "$root/proc"
mount -n --make-private "$root"
directory=$(pwd -P)
cd "$root"
pivot_root . old
umount -n -l /old
cd "$directory"
# This process keeps the credentials open, and the command does not inherit them.
(
    exec 3<&- 4<&- 5<&- 6<&- 7<&- 8<&- 9<&-
    exec "$@"
)
exit
