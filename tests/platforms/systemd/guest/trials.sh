# shellcheck shell=bash
# The trials of tests/platforms/systemd/run. root has a system unit and ana a user unit, each with a cluster and a job of its own.
set -eux
if [[ $USER == root ]]; then
    manager=--system port=7080 data=/srv/node
else
    manager=--user port=7090 data=$HOME/node
fi
export FLOCKWORK_ADDR=127.0.0.1:$port PATH=$PATH:$HOME/.local/bin

# The time limit of the trial ends the wait.
await() {
    until "$@"; do sleep 2; done
}

install_and_submit() {
    "$1" node --install --name "$USER" --data-dir "$data" --http ":$port" --listen ":$((port + 1))" \
        --partitions 16 --slots 2 --label room=1
    flockwork submit --name train --stop-grace 5m --own-dir --out model -- /opt/in/train
    await test -s attempt-1
}

first_attempt_runs() {
    kill -0 "$(cat attempt-1)"
    test ! -e attempt-2
}

main_pid() {
    systemctl $manager show --property=MainPID --value flockwork
}

start_by_hand() {
    : >log
    nohup systemd-run --user --scope -p Delegate=yes flockwork node --http ":$port" --partitions 16 --slots 3 >>log 2>&1 &
    await grep ^ready log
}

# At a reboot, all processes of the scope get SIGTERM. One job dies of it, one exits with 0, and one saves first.
start_by_hand_and_submit() {
    loginctl enable-linger
    mkdir -p .local/bin
    ln -s /opt/in/new .local/bin/flockwork
    start_by_hand
    cat >job <<'END'
[ "$FLOCKWORK_ATTEMPT" = 1 ] || exec cat "$FLOCKWORK_CHECKPOINT_FILE"
name=$1
save() { echo "$1" >"$name" && flockwork pod checkpoint "$name"; }
save start
trap "$2" TERM
sleep 3600 &
touch "$HOME/$name.runs"
wait
END
    flockwork submit --name dies -- sh job dies -
    flockwork submit --name exits -- sh job exits 'exit 0'
    flockwork submit --name saves -- sh job saves 'trap "" TERM; save stop; exit 1'
    await ls {dies,exits,saves}.runs
}

continue_by_hand() {
    cat log
    start_by_hand
    flockwork wait dies exits saves
    [[ $(flockwork logs dies),$(flockwork logs exits),$(flockwork logs saves) == start,start,stop ]]
}

install_old_release() {
    install_and_submit /opt/in/old
}

install_this_release() {
    install_and_submit /opt/in/new
    systemctl $manager is-enabled flockwork
}

upgrade() {
    /opt/in/new upgrade
    cmp /opt/in/new "/proc/$(main_pid)/exe"
    first_attempt_runs
    [[ $(flockwork run -- printenv USER LOGNAME SHELL | xargs) == 'root root /bin/bash' ]]
}

change_setting() {
    flockwork node --install --slots 3 | tee printed
    grep 'no longer has --label=room=1\.' printed
    sed -n 's/.*To keep all, run: //p' printed | sh
    systemctl $manager reload flockwork
    first_attempt_runs
    has_changed_settings
}

has_changed_settings() {
    flockwork nodes | grep -E ' [01]/3 '
    flockwork run --require room=1 -- true
}

repeat_install() {
    local file
    # A reload would read the new description. With its old time, the file does not look changed.
    add_to_unit 'Unit' 'Description=before'
    file=$(systemctl $manager show --property=DropInPaths --value flockwork)
    touch --reference="$file" stamp
    printf '[Unit]\nDescription=after\n' >"$file"
    touch --reference=stamp "$file"
    flockwork node --install
    [[ $(systemctl $manager show --property=Description --value flockwork) == before ]]
    first_attempt_runs
}

# add_to_unit SECTION LINE: replaces the earlier addition.
add_to_unit() {
    local dir
    dir=$(systemctl $manager show --property=FragmentPath --value flockwork).d
    mkdir -p "$dir"
    printf '[%s]\n%s\n' "$1" "$2" >"$dir/trial.conf"
    systemctl $manager daemon-reload
}

# The job needs longer than this to stop.
shorten_stop_timeout() {
    add_to_unit Service TimeoutStopSec=10s
}

update_library() {
    local library=/usr/lib/x86_64-linux-gnu/libm.so.6
    cp $library $library.new
    mv $library.new $library
    needrestart -l -r a 2>&1 | tee printed
    sed -n '/being deferred/,$p' printed | grep flockwork.service
    first_attempt_runs
}

continue_after_reboot() {
    await test -s attempt-2
    has_changed_settings
}

continue_after_power_cut() {
    await flockwork nodes
    flockwork wait train
    flockwork fetch train
    [[ $(flockwork logs train) == start,stop,start, && $(cat model) == start,stop,start, ]]
    has_changed_settings
}

uninstall_both() {
    sudo -iu ana flockwork node --uninstall
    flockwork node --uninstall
    [[ -z $(pgrep flockwork) ]]
    [[ -z $(find /etc/systemd /home/ana/.config /etc/needrestart -name flockwork.service -o -name 'flockwork*.conf') ]]
    [[ $(systemctl show --property=LoadState --value flockwork) == not-found ]]
    ls /srv/node/options.json /home/ana/node/options.json
}

# root is the laptop, and adds the machine as each of the users.
add_and_uninstall() {
    local user
    unset FLOCKWORK_ADDR
    ip address add 10.9.0.1/32 dev lo
    files() {
        find /home/ana /etc/systemd /etc/needrestart /usr/local/bin /var/lib/systemd/linger /var/lib/flockwork* 2>&1 | sort
    }
    for user in ana root; do
        before=$(files || true)
        /opt/in/new add --new-cluster "$user@127.0.0.1" -- --listen 10.9.0.1:7071 --partitions 16 | grep systemd
        /opt/in/new run --own-dir --out made -- touch made
        /opt/in/new uninstall --purge --yes "$user@127.0.0.1"
        diff <(echo "$before") <(files)
        [[ -z $(pgrep flockwork) ]]
    done
}

# The unit of the packages, with a binary that stands still during a restart for longer than the watchdog allows.
reload_package_slowly() {
    unset FLOCKWORK_ADDR
    rm attempt-*
    ln -s /opt/in/new /usr/bin/flockwork
    install -D /opt/in/config.toml /etc/flockwork/config.toml
    cp /opt/in/flockwork.service /etc/systemd/system
    # So many slots cause a warning.
    printf '%s\n' FLOCKWORK_FREEZE_AT=restart-executed FLOCKWORK_SLOTS=6000 >/etc/default/flockwork
    systemctl start flockwork
    flockwork submit -- /opt/in/train
    await test -s attempt-1
    systemctl reload flockwork &
    await grep 'State:.T' "/proc/$(main_pid)/status"
    sleep 40
    kill -CONT "$(main_pid)"
    wait $!
    first_attempt_runs
    journalctl --unit=flockwork --priority=warning >printed
    grep '6000 slots' printed
    [[ $(<printed) != *INFO* ]]
}
