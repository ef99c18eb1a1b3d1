# shellcheck shell=sh
# Makes the ARP entries for these addresses permanent. A member that cannot hear a peer gets no ARP replies from it either,
# so within a minute it would also stop sending, and a one-way cut would become an ordinary partition.
for address; do ip neighbour show to "$address"; done | while read -r address _ device word mac _; do
    [ "$word" != lladdr ] || ip neighbour replace "$address" dev "$device" lladdr "$mac" nud permanent || exit
done
