# Reads rustdoc's JSON, and prints each path that another crate can name, with `documented` or `hidden`.
# An item is documented if one of its paths is.

.index as $index
| def item: $index[tostring] // empty;
def is_hidden: any(.attrs[]; . == {other: "#[doc(hidden)]"});
def public: select(.visibility == "public");
def fields: .kind | objects | (.plain.fields // .struct.fields // .tuple)[] | values | item;
def own_items: .impls[] | item | .inner.impl | select(.trait == null) | .items[] | item | public;

# Variants, their fields and the items of a trait have no visibility of their own.
def members:
  .inner | objects
  | (.module | values | .items[] | item | public),
    (.struct | values | (fields | public), own_items),
    (.enum | values | (.variants[] | item), own_items),
    (.variant | values | fields),
    (.trait | values | .items[] | item);

def visit($parent; $is_below_hidden):
  ($is_below_hidden or is_hidden) as $hidden
  | def named($name): "\($parent)\($name)" as $path | {$path, id, $hidden}, (members | visit("\($path)::"; $hidden));
  .inner.use? as $use
  | if $use == null then named(.name)
    # The index lacks the items of other crates.
    elif $index[$use.id | tostring] == null then {path: "\($parent)\($use.name)", id, $hidden}
    elif $use.is_glob then $use.id | item | members | visit($parent; $hidden)
    else $use.id | item | named($use.name)
    end;

[.root | item | visit(""; false)]
| group_by(.id)[]
| (if all(.hidden) then "hidden" else "documented" end) as $kind
| "\(.[].path) \($kind)"
