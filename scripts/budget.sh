# Sourced by the scripts that run tests.

# report_time NAME MINUTES: prints $SECONDS beside the budget. A slow machine fails no test.
report_time() {
    printf '== %s took %d min %02d s; its budget on 2 cores is %d min\n' "$1" $((SECONDS / 60)) $((SECONDS % 60)) "$2"
}
