# Runs on a host, in any POSIX shell: installs the bundle unless it is there, and runs the agent.
#
# connection.py sends it over standard input, after quoted assignments of these variables:
#   action     up or down
#   folder     this host's folder, absolute or relative to the home
#   python     an interpreter that has ftray already; if it is empty, the bundle is used
#   platform   what `uname -sm` prints on the machine that has made the bundle
# The script asks for what else it needs with `say`, and reads the answer from standard input.

say() { printf '\nftray-up: %s\n' "$*"; }

# fail KIND [DETAIL]: connection.py has the message and the remedy for each kind.
fail() {
    say failed "$@"
    exit 1
}

is_intact() (
    cd "$1" 2>/dev/null && [ -s manifest ] || exit 1
    while IFS= read -r file; do
        [ -s "$file" ] || exit 1
    done <manifest
)

# The host's own libraries get its security updates, and its programs need them. So only the others are put on the path.
link_missing_libraries() (
    cd "$1" || exit 1
    missing=$(LC_ALL=C ldd python/bin/* python/lib*/python*/lib-dynload/*.so python/lib/*.so* 2>&1 | grep 'not found\|Error loading')
    for library in python/lib/*.so*; do
        name=${library##*/}
        case "$name$missing" in libpython* | ?*"$name => "* | ?*"library $name:"*)
            mkdir -p libraries && ln -s "../$library" libraries/ || exit 1 ;;
        esac
    done
)

describe_environment() {
    printf 'home = %s/python/bin\ninclude-system-site-packages = false\n' "$1" >"$partial/pyvenv.cfg" || fail write
}

install_release() {
    [ "$(uname -sm)" = "$platform" ] || fail platform "$(uname -sm)"
    for tool in tar gzip head; do
        command -v $tool >/dev/null || fail tool $tool
    done
    say size
    read -r archive_bytes needed_kib || exit 1
    # A running head may need the rest of this disk.
    free_kib=$(df -Pk "$folder" | { read -r _ && read -r _ _ _ free _ && echo "$free"; })
    if [ "$free_kib" -lt "$needed_kib" ] 2>/dev/null; then
        fail space "$((free_kib / 1024)) MiB are free in $folder, and $((needed_kib / 1024)) MiB are needed"
    fi
    partial=$folder/releases/partial-$$
    trap 'rm -rf "$partial"' EXIT
    trap 'exit 1' HUP INT PIPE TERM
    rm -rf "$partial" && mkdir -p "$partial" || fail write
    say archive
    head -c "$archive_bytes" | (cd "$partial" && tar -xzf -) || fail write
    link_missing_libraries "$partial" || fail write
    describe_environment "$partial"
    "$partial/commands/python" -I -c 'import ctypes, ssl, zlib, msgspec, psutil, xxhash' </dev/null || fail incompatible
    describe_environment "$release"
    # Another command may have installed it meanwhile.
    is_intact "$release" || { rm -rf "$release" && mv "$partial" "$release"; } || fail write
}

run_agent() {
    if [ -z "$python" ] && [ "$action" = down ] && is_intact "$(readlink -f "$folder/bin")/.."; then
        python=$folder/bin/python
    elif [ -z "$python" ]; then
        say release
        read -r id || exit 1
        release=$folder/releases/$id
        is_intact "$release" || install_release
        python=$release/commands/python
    fi
    "$python" -P -m ftray.operations.ssh.agent "$folder" "$python" || fail agent "$python"
}

# The files from which `ftray down` makes its backup. They contain no token.
send_state() {
    for file in "$folder"/gcs/*.journal "$folder"/gcs/actors/*.state; do
        [ -f "$file" ] || continue
        say file $(wc -c <"$file") "${file#"$folder"/gcs/}"
        cat "$file" || fail read "$file"
    done
    say sent
}

say started
cd || fail write
case $folder in /*) ;; *) folder=$PWD/$folder ;; esac
case $python in /* | '') ;; *) python=$PWD/$python ;; esac
# Only a folder with this mark is ever changed or deleted.
mark=$folder/.made-by-ftray-up

if [ "$action" = up ]; then
    [ -d "$mark" ] || [ -z "$(ls -A "$folder" 2>/dev/null)" ] || fail foreign "$folder"
    (umask 077 && mkdir -p "$mark") && chmod 700 "$folder" || fail write
    run_agent
elif [ -d "$mark" ]; then
    [ ! -e "$folder/start" ] || run_agent
    # The agent deletes this file when the node has stopped.
    [ ! -e "$folder/start" ] || exit 1
    say stopped
    send_state
    # The word comes when the backup is safe. Empty lines are heartbeats that the agent has left unread.
    word=
    while [ -z "$word" ]; do read -r word || exit 1; done
    rm -rf "${folder:?}"/* && rm -rf "$folder" || fail write
    rmdir "${folder%/*}" "$PWD/.ftray" 2>/dev/null
    say removed
else
    say absent
fi
