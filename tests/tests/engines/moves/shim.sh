# Stands in for `docker` and `tar` on a host. It records each call, and pauses at the point that the test has chosen.
# The test prepends the interpreter, $host, and $state, which is a directory that all hosts share.
set -o pipefail
program=${0##*/}
# Less than the data of any mount, and a whole number of tar's records.
head_bytes=131072

caller= caller_id=0 id=$PPID
while ((id > 1)); do
    mapfile -d '' words </proc/$id/cmdline
    case " ${words[*]} " in
        *" compose agent "*) echo $id >>"$state/$host.agent"; break ;;
        *" --dry-run "*) caller="dry run: " ;;
        *" --drop"[=\ ]*) caller="drop: " caller_id=$id ;;
        *" place "*) caller="place: " caller_id=$id ;;
        *" promote "*) caller="promote: " caller_id=$id ;;
    esac
    read -r _ _ _ id _ </proc/$id/stat || break
done

kind=$program previous=
for word; do
    case $program:$previous:$word in
        tar:*:--create | tar:*:-c*) kind="tar create"; break ;;
        tar:*:--extract | tar:*:-x*) kind="tar extract"; break ;;
        tar:* | *:*:-*) ;;
        *:-[fp]:* | *:--file:* | *:--env-file:* | *:--project-*:* | *:--profile:* | *:--progress:* | *:--ansi:*) ;;
        *:compose | *:container | *:image | *:network | *:volume) kind+=" $word" ;;
        *) kind+=" $word"; break ;;
    esac
    previous=$word
done
# An archive of /dev/null only checks that tar has the options.
[ "$program ${!#}" != "tar null" ] || kind=tar
kind=$caller$kind arguments=$*

{
    flock 9
    printf '%s\t%s\t%s\t%s\n' "$host" "$kind" $caller_id "${arguments//$'\n'/ }" >&9
    number=$(grep -c "^$host"$'\t'"$kind"$'\t' "$state/calls")
} 9>>"$state/calls"

# The test resumes the call by writing a file with additional options for it.
pause() {
    : >"$state/paused"
    until [ -e "$state/resumed" ]; do sleep 0.05; done
}

# Compose takes several requests to stop or replace a container. This pauses it soon after the first.
freeze_at_first_event() {
    exec 8< <(exec /usr/bin/docker events --since $EPOCHREALTIME --filter type=container 2>/dev/null)
    local watcher=$!
    set -m; /usr/bin/docker "$@" 8<&- & set +m
    local group=$!
    read -r -t 20 -u 8 && { kill -STOP -- -$group; pause; kill -CONT -- -$group; } 2>/dev/null
    kill $watcher 2>/dev/null
    wait -f $group
}

case $(<"$state/point") in
    "$host $kind $number Before")
        pause
        exec "/usr/bin/$program" $(<"$state/resumed") "$@" ;;
    "$host $kind $number After")
        "/usr/bin/$program" "$@"
        status=$?
        pause
        exit $status ;;
    "$host $kind $number Inside")
        case $kind in
            *compose*) freeze_at_first_event "$@" ;;
            *create | *save) "/usr/bin/$program" "$@" | { head -c $head_bytes; pause; cat; } ;;
            *) { head -c $head_bytes; pause; cat; } | "/usr/bin/$program" "$@" ;;
        esac
        exit ;;
esac
exec "/usr/bin/$program" "$@"
