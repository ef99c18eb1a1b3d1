#!/bin/sh
# Commits keys with DuckDB's own shell, or looks for them. src/main.rs describes the commands.
command=$1
shift

statements() {
    echo "create macro if not exists value_of(key) as (select string_agg(md5(key || n), '' order by n) from range(190) r(n));"
    [ "$command" != create ] || echo "create table t as select '0' as key, value_of('0') as value;"
    for key; do
        if [ "$command" = get ]; then
            echo "select error('key $key is lost or wrong') from t
                having count(*) filter (key = '$key' and value = value_of('$key')) <> 1;"
        else
            # The row is only printed if the commit succeeds, and then it is the command that makes the mark.
            echo ".once '|sh'"
            echo "insert into t select '$key', value_of('$key') returning 'mark $key';"
        fi
    done
    # shellcheck disable=SC2016
    [ "$command" != die ] || echo '.shell kill -9 $PPID'
}

statements "$@" | "${0%/*}/duckdb" -list -noheader db
