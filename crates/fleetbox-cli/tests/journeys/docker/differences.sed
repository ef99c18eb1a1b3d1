# Turns Docker's answers into ours. docs/src/docker-differences.md lists each of these.
s/^fails: unshare -U/works: unshare -U/
s|^mount /proc/sys ro noexec|mount /proc/sys ro|
1,/the main process/ s/ groups=0(root), in/, in/
1,/the main process/ s/groups=0(root),77/groups=77/
/locked.seen/,/the main process/ s/^A=image .*/& TERM=xterm/
/the main process of locked/,$ s/^SigBlk: 0000000000000000/SigBlk: 0000000000380000/
