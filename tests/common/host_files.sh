# shellcheck shell=sh
# Gives a test host a root directory of its own, for tests/cluster/harness/ssh_hosts.rs and tests/end_to_end/laptop/lab.py.
#
# - The functions run as root in the host's directory, whose name is the host name.
# - The host sees this machine's /usr read-only, with its own directory `local` as /usr/local.

# Creates the files that sshd needs, with the users root and ana. Neither has a password.
create_files() {
    umask 022
    chmod 755 .
    mkdir -p etc/ssh usr local/bin proc sys dev run tmp var/tmp root home/ana old-root
    for link in bin sbin lib lib64; do ln -s usr/$link $link; done
    chmod 1777 tmp var/tmp
    chmod 700 root
    cp -a /etc/alternatives /etc/ld.so.cache etc/
    printf '%s\n' root:x:0:0::/root:/bin/sh sshd:x:100:65534::/run/sshd:/bin/false \
        ana:x:61000:61000::/home/ana:/bin/bash >etc/passwd
    printf '%s:*:20000:0:99999:7:::\n' root ana >etc/shadow
    printf 'root:x:0:\nana:x:61000:\n' >etc/group
}

# mount_files [DIRECTORY...]: for the host's first process, in new namespaces. The host also sees these directories
# read-only. The caller mounts `sys`.
mount_files() {
    mount --bind . .
    cd "$PWD" || exit 1
    for dir in /usr "$@"; do
        mkdir -p ".$dir"
        mount -o bind,ro "$dir" ".$dir"
    done
    mount --bind local usr/local
    mount -t proc none proc
    mount -o bind,ro proc/sys proc/sys
    for dir in dev run; do mount -t tmpfs -o mode=755 none $dir; done
    mkdir run/sshd
    for device in null zero full random urandom tty; do
        touch dev/$device
        mount --bind /dev/$device dev/$device
    done
    mkdir -m 1777 dev/shm dev/pts
    mount -t devpts -o newinstance,ptmxmode=666 none dev/pts
    ln -s pts/ptmx /proc/self/fd dev/
    ln -s fd/0 dev/stdin
    ln -s fd/1 dev/stdout
    ln -s fd/2 dev/stderr
}

# Hides all other files of this machine.
enter_host() {
    hostname "${PWD##*/}"
    pivot_root . old-root
    umount -l /old-root
}
