# shellcheck shell=bash
# Bash completion for isobar. Commands and flags come from the binary's --help.
_isobar() {
    local word=${COMP_WORDS[COMP_CWORD]} help
    local -a before=() found=()
    local at
    for ((at = 1; at < COMP_CWORD; at++)); do
        [[ ${COMP_WORDS[at]} =~ ^[a-z][a-z-]*$ ]] || break
        before+=("${COMP_WORDS[at]}")
    done
    if [[ $word == -* ]]; then
        # `isobar` alone is `isobar serve`.
        [ ${#before[@]} -gt 0 ] || before=(serve)
        help=$(isobar "${before[@]}" --help 2>&1)
        mapfile -t found < <(grep -oE '^ +(-[a-zA-Z], )?--[a-zA-Z][-.a-zA-Z0-9]*' <<<"$help" | grep -oE -- '--.*')
    elif [ ${#before[@]} -eq 0 ]; then
        found=(serve query alert cluster federation check test backfill tsdb version)
    else
        help=$(isobar "${before[@]}" --help 2>&1)
        mapfile -t found < <(sed -nE '/^Commands:/,/^$/s/^  ([a-z][a-z-]*) .*/\1/p' <<<"$help")
    fi
    mapfile -t COMPREPLY < <(compgen -W "${found[*]}" -- "$word")
    # Flags' values, and files.
    [ ${#COMPREPLY[@]} -gt 0 ] || mapfile -t COMPREPLY < <(compgen -f -- "$word")
}
complete -o filenames -F _isobar isobar
