"""Keeps a member under its quota, and explains what fills it.

auto_compactor  proposes compactions by age or revision count, or by space with `policy`
auto_defrag     returns free pages to the file system, one member at a time
alarm           raises and clears the NOSPACE alarm
diagnosis       explains that alarm in the log and in error details
prefix_quotas   drives the count of a new prefix quota's keys, and logs rejected writes
reports         runs `esker.analyzer` on the live database
"""
