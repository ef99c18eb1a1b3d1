# shellcheck shell=bash source-path=SCRIPTDIR
# The README's crash test of SQLite, taken from that page, and its twin with the setting that fixes the loss.
. "$(dirname "$0")/expect.sh"

sed -n '/^\$ fleetbox crash test/,/^\.\.\.$/p' "$JOURNEYS/../../../../README.md" >example
mapfile -t shown < <(sed '1,/--check/d; $d' example)
[ ${#shown[@]} -gt 0 ] || fail 'the README shows no output'

# The guests cannot download packages, so this uses an image that already has SQLite.
guest='--image debian-12-small --lean --cpus 1 --memory 1G --forks 1'
sed "s/^\\$ //; s/--packages sqlite3/$guest --strict/; /--check/q" example >broken.sh
# The twin keeps to the model that finds the loss. The suite `lost-writes` tries the others.
sed 's/insert into/pragma synchronous=EXTRA; &/; s/--strict/& --models lazy/' broken.sh >correct.sh

exits 1 sh broken.sh
prints "${shown[@]}" 'model:      lazy'
fleetbox snapshot rm "$(sed -n 's/^replay:.* //p' output)"

exits 0 sh correct.sh
prints 'no crash state failed'
